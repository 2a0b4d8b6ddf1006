//! Replaces the C library's threads, futexes, clocks and entropy, and counts its copies.
//!
//! The linker prefers these definitions to the library's. So the standard library, tokio and every other
//! crate block in the scheduler. Threads outside the simulation get the real functions.

use std::collections::BTreeMap;
use std::ffi::{CStr, c_int, c_long, c_uint, c_void};
use std::sync::Mutex;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};
use std::time::Duration;

use libc::{clockid_t, pthread_attr_t, pthread_t, timespec};

use super::costs::{self, Cost};
use super::scheduler::{self, Event, NewThread, Process, Thread, Wakeup};

/// Calls the C library's function `$name`.
macro_rules! real {
    ($name:literal, ($($argument:expr => $type:ty),*) -> $result:ty) => {{
        static FUNCTION: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
        let function = resolve(&FUNCTION, $name);
        // SAFETY: the signature is that of the C function, and the caller upholds its contract.
        unsafe {
            std::mem::transmute::<*mut c_void, unsafe extern "C" fn($($type),*) -> $result>(function)(
                $($argument),*
            )
        }
    }};
}

fn resolve(cache: &AtomicPtr<c_void>, name: &CStr) -> *mut c_void {
    if cache.load(Ordering::Relaxed).is_null() {
        // SAFETY: `name` ends with NUL.
        let function = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) };
        cache.store(function, Ordering::Relaxed);
    }
    cache.load(Ordering::Relaxed)
}

fn real_syscall(number: c_long, [a, b, c, d, e, f]: [usize; 6]) -> c_long {
    real!(c"syscall", (number => c_long, a => usize, b => usize, c => usize, d => usize, e => usize, f => usize) -> c_long)
}

pub fn real_futex(word: &AtomicU32, operation: c_int, value: usize) {
    let operation = (operation | libc::FUTEX_PRIVATE_FLAG) as usize;
    real_syscall(
        libc::SYS_futex,
        [word.as_ptr() as usize, operation, value, 0, 0, 0],
    );
}

fn fail_with(errno: c_int) -> c_long {
    // SAFETY: the location is valid for the calling thread.
    unsafe { *libc::__errno_location() = errno };
    -1
}

fn duration_of(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn futex(word: &AtomicU32, operation: c_int, value: u32, timeout: Option<Duration>) -> c_long {
    let event = Event::Futex(word.as_ptr() as usize);
    let deadline = match operation {
        libc::FUTEX_WAIT => timeout.map(|it| scheduler::now().saturating_add(it)),
        libc::FUTEX_WAIT_BITSET => timeout,
        libc::FUTEX_WAKE => return scheduler::wake(event, value as usize) as c_long,
        other => panic!("futex operation {other} is not simulated"),
    };
    if word.load(Ordering::Relaxed) != value {
        return fail_with(libc::EAGAIN);
    }
    match scheduler::wait(event, deadline) {
        Wakeup::Signalled => 0,
        Wakeup::TimedOut => fail_with(libc::ETIMEDOUT),
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn syscall(
    number: c_long,
    a: usize,
    b: usize,
    c: usize,
    d: usize,
    e: usize,
    f: usize,
) -> c_long {
    match (scheduler::current(), number) {
        (Some(_), libc::SYS_futex) => {
            let operation = b as c_int & !libc::FUTEX_PRIVATE_FLAG;
            let timeout = if operation == libc::FUTEX_WAKE { 0 } else { d };
            // SAFETY: the caller passes a futex word, and to a wait a timeout or null.
            let (word, timeout) = unsafe {
                (
                    &*(a as *const AtomicU32),
                    (timeout as *const timespec).as_ref(),
                )
            };
            futex(word, operation, c as u32, timeout.map(duration_of))
        }
        // SAFETY: the arguments are the same.
        (Some(_), libc::SYS_getrandom) => unsafe { getrandom(a as *mut u8, b, 0) as c_long },
        _ => real_syscall(number, [a, b, c, d, e, f]),
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(into: *mut u8, len: usize, flags: c_uint) -> isize {
    if scheduler::current().is_none() {
        return real_syscall(
            libc::SYS_getrandom,
            [into as usize, len, flags as usize, 0, 0, 0],
        ) as isize;
    }
    for at in 0..len {
        // SAFETY: the caller passes a buffer of `len` bytes.
        unsafe { into.add(at).write(scheduler::entropy() as u8) };
    }
    len as isize
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, into: *mut timespec) -> c_int {
    let time = match (scheduler::current(), clock) {
        (None, _) => {
            return real!(c"clock_gettime", (clock => clockid_t, into => *mut timespec) -> c_int);
        }
        (Some(_), libc::CLOCK_REALTIME) => scheduler::read_wall_clock(),
        (Some(_), _) => scheduler::read_clock(),
    };
    // SAFETY: the caller passes a writable `timespec`.
    let into = unsafe { &mut *into };
    (into.tv_sec, into.tv_nsec) = (time.as_secs() as _, time.subsec_nanos().into());
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    left: *mut timespec,
) -> c_int {
    if scheduler::current().is_none() {
        return real!(c"clock_nanosleep", (clock => clockid_t, flags => c_int, time => *const timespec, left => *mut timespec) -> c_int);
    }
    // SAFETY: the caller passes a readable `timespec`.
    let time = duration_of(unsafe { &*time });
    match flags & libc::TIMER_ABSTIME {
        0 => scheduler::sleep(time),
        _ => scheduler::sleep(time.saturating_sub(scheduler::now())),
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    // SAFETY: the arguments are the same.
    match unsafe { clock_nanosleep(libc::CLOCK_MONOTONIC, 0, time, left) } {
        0 => 0,
        errno => fail_with(errno) as c_int,
    }
}

#[unsafe(no_mangle)]
extern "C" fn sched_yield() -> c_int {
    match scheduler::current() {
        Some(_) => scheduler::yield_now(),
        None => drop(real_syscall(libc::SYS_sched_yield, [0; 6])),
    }
    0
}

#[unsafe(no_mangle)]
extern "C" fn getpid() -> libc::pid_t {
    match scheduler::current() {
        Some(_) => Process::current().id() as libc::pid_t,
        None => real_syscall(libc::SYS_getpid, [0; 6]) as libc::pid_t,
    }
}

unsafe extern "C" {
    /// The C library's `memmove` under another name. It aborts if `len` exceeds `room`.
    fn __memmove_chk(to: *mut c_void, from: *const c_void, len: usize, room: usize) -> *mut c_void;
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memmove(to: *mut c_void, from: *const c_void, len: usize) -> *mut c_void {
    costs::record(Cost::BytesCopied, len);
    // If the compiler knew the room, it would call this function instead.
    let room = std::hint::black_box(usize::MAX);
    // SAFETY: the caller upholds the contract of `memmove`.
    unsafe { __memmove_chk(to, from, len, room) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn memcpy(to: *mut c_void, from: *const c_void, len: usize) -> *mut c_void {
    costs::record(Cost::BytesCopied, len);
    let room = std::hint::black_box(usize::MAX);
    // SAFETY: the contract of `memcpy` includes that of `memmove`.
    unsafe { __memmove_chk(to, from, len, room) }
}

type ThreadBody = extern "C" fn(*mut c_void) -> *mut c_void;

struct ThreadStart(NewThread, ThreadBody, *mut c_void);

static THREADS: Mutex<BTreeMap<pthread_t, Thread>> = Mutex::new(BTreeMap::new());

/// Returns a key whose destructor ends the simulated thread. It runs after the destructors of
/// `thread_local!` values, which may still take locks.
fn exit_key() -> libc::pthread_key_t {
    extern "C" fn exit(_: *mut c_void) {
        scheduler::exit();
    }
    static KEY: std::sync::OnceLock<libc::pthread_key_t> = std::sync::OnceLock::new();
    *KEY.get_or_init(|| {
        let mut key = 0;
        // SAFETY: `key` is writable.
        assert_eq!(unsafe { libc::pthread_key_create(&mut key, Some(exit)) }, 0);
        key
    })
}

extern "C" fn run_thread(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has passed the box to this thread alone.
    let ThreadStart(thread, body, argument) = *unsafe { Box::from_raw(start.cast()) };
    thread.enter();
    // SAFETY: the key exists, and the value is never dereferenced.
    unsafe { libc::pthread_setspecific(exit_key(), start) };
    body(argument)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    id: *mut pthread_t,
    attributes: *const pthread_attr_t,
    body: ThreadBody,
    argument: *mut c_void,
) -> c_int {
    let create = |body, argument| real!(c"pthread_create", (id => *mut pthread_t, attributes => *const pthread_attr_t, body => ThreadBody, argument => *mut c_void) -> c_int);
    if scheduler::current().is_none() {
        return create(body, argument);
    }
    let new = NewThread::add();
    let thread = new.0;
    let start = Box::into_raw(Box::new(ThreadStart(new, body, argument)));
    assert_eq!(create(run_thread, start.cast()), 0, "out of threads");
    // SAFETY: the call has stored the id.
    THREADS.lock().unwrap().insert(unsafe { *id }, thread);
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_join(id: pthread_t, result: *mut *mut c_void) -> c_int {
    if scheduler::current().is_some() {
        let thread = THREADS.lock().unwrap()[&id];
        scheduler::join(thread);
    }
    real!(c"pthread_join", (id => pthread_t, result => *mut *mut c_void) -> c_int)
}
