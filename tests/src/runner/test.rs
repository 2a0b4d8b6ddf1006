//! What a test declares about itself, and the cases that follow from it.

use super::schedule::Load;
use super::variant::Variant;

/// A test function with the options of its attribute, such as
/// `#[test(busy, requires("git"), also(Rebalance))]`.
#[derive(Clone, Copy)]
pub struct Test {
    path: &'static str,
    body: fn(),
    programs: &'static [&'static str],
    devices: &'static [&'static str],
    variants: &'static [Variant],
    load: Load,
    length: Length,
    network: Network,
}

inventory::collect!(Test);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Length {
    Long,
    Short,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Network {
    Private,
    Host,
}

impl Test {
    /// A test that mostly waits, and needs only the base system.
    pub const fn new(path: &'static str, body: fn()) -> Self {
        Test {
            path,
            body,
            programs: &[],
            devices: &[],
            variants: &[],
            load: Load::Light,
            length: Length::Short,
            network: Network::Private,
        }
    }

    /// It runs third-party programs: names in `PATH`, or absolute paths. `tests/external.sh`
    /// installs them and runs the test.
    pub const fn requires(self, programs: &'static [&'static str]) -> Self {
        Test { programs, ..self }
    }

    /// It needs devices that not every kernel has.
    pub const fn devices(self, devices: &'static [&'static str]) -> Self {
        Test { devices, ..self }
    }

    /// It runs once more in each of these variants.
    pub const fn also(self, variants: &'static [Variant]) -> Self {
        Test { variants, ..self }
    }

    /// It keeps about one core busy.
    pub const fn busy(self) -> Self {
        let load = Load::Busy;
        Test { load, ..self }
    }

    /// It asserts a time limit that a busy neighbour would break.
    pub const fn timed(self) -> Self {
        let load = Load::Timed;
        Test { load, ..self }
    }

    /// It takes half a minute or more, so it starts early.
    pub const fn long(self) -> Self {
        let length = Length::Long;
        Test { length, ..self }
    }

    /// It downloads Debian packages, so it keeps the machine's network.
    pub const fn downloads(self) -> Self {
        let network = Network::Host;
        Test { network, ..self }
    }
}

/// One run of a test: as it is, or in a variant.
pub(super) struct Case {
    pub name: String,
    test: Test,
    variant: Option<Variant>,
}

/// The cases of all registered tests.
pub(super) fn cases() -> Vec<Case> {
    let of_test = |test: &'static Test| {
        let (_program, name) = test.path.split_once("::").expect("a module path");
        let variants = test.variants.iter().copied().map(Some);
        std::iter::once(None)
            .chain(variants)
            .map(move |variant| Case {
                name: match variant {
                    Some(variant) => format!("{name}::{}", variant.name()),
                    None => name.to_owned(),
                },
                test: *test,
                variant,
            })
    };
    inventory::iter::<Test>().flat_map(of_test).collect()
}

impl Case {
    pub fn run(&self) {
        (self.test.body)();
    }

    /// The third-party programs that it runs.
    pub fn programs(&self) -> Vec<&'static str> {
        let of_variant = self.variant.map_or(&[][..], Variant::programs);
        [self.test.programs, of_variant].concat()
    }

    pub fn is_external(&self) -> bool {
        !self.programs().is_empty()
    }

    pub fn devices(&self) -> &'static [&'static str] {
        self.test.devices
    }

    pub fn environment(&self) -> &'static [(&'static str, &'static str)] {
        self.variant.map_or(&[], Variant::environment)
    }

    pub fn needs_host_network(&self) -> bool {
        self.test.network == Network::Host
    }

    pub fn load(&self) -> Load {
        self.test.load
    }

    /// Timed tests start last, together. Before them long tests start first. The hash of the name
    /// mixes busy and light tests, in the same order in every run.
    pub fn start_order(&self) -> (bool, Length, u64) {
        let hash = xxhash_rust::xxh3::xxh3_64(self.name.as_bytes());
        (self.load() == Load::Timed, self.test.length, hash)
    }

    /// The command that runs only this case.
    pub fn command_line(&self) -> String {
        let ignored = if self.is_external() { " --ignored" } else { "" };
        let name = &self.name;
        format!("cargo test --workspace --test cluster --{ignored} --exact {name}")
    }
}
