//! A one-line summary of which hosts may mount volumes and administer the pool.

use brickd_options::MountAccess;
use mortar_proto::registry::{View, Volume};

use super::PORT;

/// Returns a one-line summary of which hosts may mount `volumes` and administer the pool. Where
/// access is open to any host, the summary includes the command that restricts it.
pub fn describe_access<'a>(view: &View, volumes: impl Iterator<Item = &'a Volume>) -> String {
    if view.security.as_ref().is_some_and(|it| it.required) {
        return "The pool requires TLS: only its peers and the hosts in 'mortar client list' have access.".to_owned();
    }
    let (restricted, open): (Vec<&Volume>, Vec<&Volume>) =
        { volumes }.partition(|volume| MountAccess::of(volume).is_some());
    let names = |volumes: &[&Volume]| {
        let names: Vec<&str> = volumes.iter().map(|it| it.name.as_str()).collect();
        names.join(", ")
    };
    let mut may: Vec<String> = Vec::new();
    let mut commands: Vec<String> = Vec::new();
    if let Some(first) = open.first() {
        may.push(format!("mount {}", names(&open)));
        commands.push(format!(
            "'mortar volume set {} auth.allow HOST,...'",
            first.name
        ));
    }
    if view.admin_allow.is_empty() {
        may.push("administer the pool".to_owned());
        commands.push("'mortar pool admin-allow peers'".to_owned());
    }
    let mut summary = match may.is_empty() {
        true => String::new(),
        false => format!(
            "Any host that can reach port {PORT} may {}; {} {} that.",
            may.join(" and "),
            commands.join(" and "),
            if commands.len() == 1 {
                "restricts"
            } else {
                "restrict"
            }
        ),
    };
    if !restricted.is_empty() {
        let space = if summary.is_empty() { "" } else { " " };
        summary += &format!(
            "{space}auth.allow and auth.reject control which hosts may mount {}.",
            names(&restricted)
        );
    }
    if !view.admin_allow.is_empty() {
        let hosts = view.admin_allow.join(", ");
        summary += &format!(
            " Besides root on the pool's hosts, these hosts may administer the pool: {hosts}."
        );
    }
    if view.security.is_some() {
        summary += " The pool still accepts plaintext: run 'mortar pool secure' again.";
    }
    summary.trim_start().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_access_is_reported_with_the_command_to_restrict_it() {
        let volume = |name: &str, allow: &str| Volume {
            name: name.to_owned(),
            options: match allow {
                "" => [].into(),
                hosts => [("auth.allow".to_owned(), hosts.to_owned())].into(),
            },
            ..Volume::default()
        };
        let mut view = View::default();
        let volumes = [volume("v01", ""), volume("v02", "10.0.0.7")];
        assert_eq!(
            describe_access(&view, volumes[..1].iter()),
            "Any host that can reach port 24017 may mount v01 and administer the pool; 'mortar \
             volume set v01 auth.allow HOST,...' and 'mortar pool admin-allow peers' restrict \
             that."
        );
        view.admin_allow = vec!["peers".to_owned()];
        assert_eq!(
            describe_access(&view, volumes[1..].iter()),
            "auth.allow and auth.reject control which hosts may mount v02. Besides root on the \
             pool's hosts, these hosts may administer the pool: peers."
        );
    }
}
