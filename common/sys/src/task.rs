//! Async tasks, and futures that run side by side.
//!
//! The direct forms compile tokio's task machinery, or a queue of futures, once for each type of
//! future. These functions box their argument first, so that all callers share one copy.

use std::any::Any;

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};

/// The result of a task, whose type the caller knows.
type Output = Box<dyn Any + Send>;

/// Starts `task` on the current runtime.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_on(&Handle::current(), task)
}

/// Starts `task` on `runtime`.
pub fn spawn_on(
    runtime: &Handle,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    spawn_boxed(runtime, Box::pin(task))
}

/// Starts `task` on the current runtime, and returns its result. It runs to completion even if the
/// caller is cancelled.
pub fn run<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> BoxFuture<'static, Result<T, JoinError>> {
    run_on(&Handle::current(), task)
}

/// Like [`run`], on `runtime`.
pub fn run_on<T: Send + 'static>(
    runtime: &Handle,
    task: impl Future<Output = T> + Send + 'static,
) -> BoxFuture<'static, Result<T, JoinError>> {
    let task = Box::pin(async move { Box::new(task.await) as Output });
    result_of(run_boxed(runtime, task))
}

/// Like [`run`], for `work` that blocks its thread.
pub fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BoxFuture<'static, Result<T, JoinError>> {
    result_of(run_boxed_blocking(Box::new(move || Box::new(work()))))
}

/// Polls `futures` side by side, and returns their results in the same order.
pub fn join_all<'a, F>(futures: impl IntoIterator<Item = F>) -> BoxFuture<'a, Vec<F::Output>>
where
    F: Future<Output: Send + 'a> + Send + 'a,
{
    let mut boxed: Vec<BoxFuture<'a, F::Output>> = Vec::new();
    for future in futures {
        boxed.push(Box::pin(future));
    }
    collect_results(boxed)
}

fn collect_results<'a, T: Send + 'a>(futures: Vec<BoxFuture<'a, T>>) -> BoxFuture<'a, Vec<T>> {
    Box::pin(async move {
        let mut results = Vec::new();
        results.resize_with(futures.len(), || None);
        let mut stores: Vec<BoxFuture<'_, ()>> = Vec::new();
        for (future, result) in futures.into_iter().zip(&mut results) {
            stores.push(Box::pin(async move { *result = Some(future.await) }));
        }
        join_boxed(stores).await;
        results.into_iter().flatten().collect()
    })
}

fn result_of<T: 'static>(task: JoinHandle<Output>) -> BoxFuture<'static, Result<T, JoinError>> {
    Box::pin(async move {
        let output = task.await?.downcast();
        Ok(*output.expect("the caller has boxed this type"))
    })
}

#[inline(never)]
fn spawn_boxed(runtime: &Handle, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
    runtime.spawn(task)
}

#[inline(never)]
fn run_boxed(runtime: &Handle, task: BoxFuture<'static, Output>) -> JoinHandle<Output> {
    runtime.spawn(task)
}

#[inline(never)]
fn run_boxed_blocking(work: Box<dyn FnOnce() -> Output + Send>) -> JoinHandle<Output> {
    tokio::task::spawn_blocking(work)
}

#[inline(never)]
fn join_boxed(futures: Vec<BoxFuture<'_, ()>>) -> BoxFuture<'_, Vec<()>> {
    Box::pin(futures::future::join_all(futures))
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn futures_run_side_by_side_and_results_keep_their_order() {
        let (send, receive) = oneshot::channel();
        let waits: BoxFuture<'_, u8> = Box::pin(async { receive.await.unwrap() });
        let wakes = Box::pin(async { send.send(1).map_or(0, |()| 2) });
        assert_eq!(join_all([waits, wakes]).await, [1, 2]);
    }

    #[tokio::test]
    async fn task_outlives_its_caller_and_reports_a_panic() {
        let (send, receive) = oneshot::channel();
        drop(run(async { send.send(7) }));
        assert_eq!(receive.await, Ok(7));
        assert_eq!(run_blocking(|| "done").await.unwrap(), "done");
        let failed = run_blocking::<()>(|| panic!("on purpose")).await;
        assert!(failed.unwrap_err().is_panic());
    }
}
