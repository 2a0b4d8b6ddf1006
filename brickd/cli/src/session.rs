//! The brickd and the output settings that the global flags select.

use std::ops::Deref;
use std::time::Duration;

use mortar_admin_client::{Admin, BrickdAddress, Failure};
use mortar_proto::registry::View;

use crate::gluster::xml::Element;
use crate::grammar::Global;
use crate::print_progress;
use crate::prompt::Prompter;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Awaits `request`, and meanwhile shows its duration on a terminal.
pub async fn with_progress<T>(request: impl Future<Output = T>) -> T {
    let (mut request, mut waited) = (std::pin::pin!(request), Duration::ZERO);
    loop {
        if let Ok(outcome) = tokio::time::timeout(PROGRESS_INTERVAL, &mut request).await {
            if !waited.is_zero() {
                print_progress("");
            }
            return outcome;
        }
        waited += PROGRESS_INTERVAL;
        print_progress(&format!("waiting for brickd: {} s", waited.as_secs()));
    }
}

/// Returns `--host` if it is given, and otherwise the admin socket.
pub fn address_of(global: &Global) -> BrickdAddress {
    match &global.host {
        Some(host) => BrickdAddress::Host(host.clone()),
        None => BrickdAddress::Socket(global.socket.clone()),
    }
}

/// What one invocation of the CLI needs to run a command.
pub struct Session<'a> {
    global: &'a Global,
    admin: Admin,
}

impl Deref for Session<'_> {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}

impl<'a> Session<'a> {
    /// Creates a CLI session with brickd from the `global` command-line flags, without connecting.
    pub fn new(global: &'a Global) -> Self {
        let admin = Admin {
            address: address_of(global),
            key_dir: global.key_dir.clone(),
            timeout: Duration::from_secs(global.timeout),
        };
        Session { global, admin }
    }

    /// Returns the command-line flags that apply to every `mortar` command, such as `--host`.
    pub fn global(&self) -> &Global {
        self.global
    }

    /// Awaits the reply to a gRPC call for at most the timeout, and converts errors to user-facing
    /// messages. Meanwhile a terminal shows that the request is still in progress.
    pub async fn call<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, Failure> {
        with_progress(self.admin.call(call)).await
    }

    /// Returns the handler for confirmation prompts, as selected by `--mode`.
    pub fn prompter(&self) -> Prompter {
        Prompter::new(self.global.mode)
    }

    /// Returns the XML element that `build` creates from the registry state, which is fetched for
    /// the ids of the peers. Returns `None` unless `--xml` was given.
    pub async fn xml(
        &self,
        build: impl FnOnce(&View) -> Element,
    ) -> Result<Option<Element>, Failure> {
        Ok(match self.global.xml {
            true => Some(build(&self.view().await?)),
            false => None,
        })
    }
}
