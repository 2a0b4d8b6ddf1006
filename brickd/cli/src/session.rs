//! The brickd and the output settings that the global flags select.

use std::ops::Deref;
use std::time::Duration;

use mortar_admin::{Admin, BrickdAddress, Failure};
use mortar_proto::registry::View;

use crate::gluster::xml::Element;
use crate::grammar::Global;
use crate::prompt::Prompter;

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
    /// Creates a session without connecting.
    pub fn new(global: &'a Global) -> Self {
        let admin = Admin {
            address: address_of(global),
            key_dir: global.key_dir.clone(),
            timeout: Duration::from_secs(global.timeout),
        };
        Session { global, admin }
    }

    /// Returns the handler for confirmation prompts, as selected by `--mode`.
    pub fn prompter(&self) -> Prompter {
        Prompter::new(self.global.mode)
    }

    /// With `--xml`, fetches the registry's state for the ids of the peers, and returns what `build`
    /// makes of it.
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
