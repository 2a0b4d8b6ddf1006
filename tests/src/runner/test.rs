//! Test declarations and the cases generated from them.

use super::schedule::Load;
use super::variant::Variant;
use crate::scale;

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
    scale: Scale,
    role: Role,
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scale {
    Any,
    Full,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Guarantee,
    Detail,
}

impl Test {
    /// Declares a test with the defaults: it mostly waits, and needs only the base system.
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
            scale: Scale::Any,
            role: Role::Detail,
        }
    }

    /// Declares the one test on real processes that `cargo test --workspace` runs for a guarantee or a feature.
    /// `tests/external.sh` runs its variants, and all other tests.
    pub const fn guarantee(self) -> Self {
        let role = Role::Guarantee;
        Test { role, ..self }
    }

    /// Declares the third-party programs that the test runs, as names in `PATH` or absolute paths.
    /// `tests/external.sh` installs them and runs the test.
    pub const fn requires(self, programs: &'static [&'static str]) -> Self {
        Test { programs, ..self }
    }

    /// Declares device nodes that the test needs and that not every kernel provides.
    pub const fn devices(self, devices: &'static [&'static str]) -> Self {
        Test { devices, ..self }
    }

    /// Runs the test once more in each of `variants`.
    pub const fn also(self, variants: &'static [Variant]) -> Self {
        Test { variants, ..self }
    }

    /// Declares that the test keeps about one core busy.
    pub const fn busy(self) -> Self {
        let load = Load::Busy;
        Test { load, ..self }
    }

    /// Declares that the test asserts a time limit, so that it runs after the busy tests.
    pub const fn timed(self) -> Self {
        let load = Load::Timed;
        Test { load, ..self }
    }

    /// Declares that the test takes 30 seconds or more, so that it is started early.
    pub const fn long(self) -> Self {
        let length = Length::Long;
        Test { length, ..self }
    }

    /// Declares that the test downloads Debian packages, so that its sandbox keeps the machine's
    /// network.
    pub const fn downloads(self) -> Self {
        let network = Network::Host;
        Test { network, ..self }
    }

    /// Declares that the test runs only at full scale, because another one runs the same workload
    /// with a fault, or on fewer files.
    pub const fn full_scale(self) -> Self {
        let scale = Scale::Full;
        Test { scale, ..self }
    }
}

/// One run of a test, in the default configuration or in a variant.
#[derive(Clone)]
pub(super) struct Case {
    pub name: String,
    test: Test,
    variant: Option<Variant>,
}

/// Returns the cases of all registered tests.
pub(super) fn cases() -> Vec<Case> {
    let of_test = |test: &'static Test| {
        let variants = test.variants.iter().copied().map(Some);
        std::iter::once(None)
            .chain(variants)
            .map(move |variant| Case::new(*test, variant))
    };
    inventory::iter::<Test>().flat_map(of_test).collect()
}

impl Case {
    pub fn new(test: Test, variant: Option<Variant>) -> Self {
        let (_program, name) = test.path.split_once("::").expect("test path has no module");
        Case {
            name: match variant {
                Some(variant) => format!("{name}::{}", variant.name()),
                None => name.to_owned(),
            },
            test,
            variant,
        }
    }

    /// Returns the name of the test's top-level module.
    pub fn subject(&self) -> &'static str {
        let mut modules = self.test.path.split("::");
        modules.nth(1).expect("test path has no module")
    }

    pub fn run(&self) {
        (self.test.body)();
    }

    /// Returns the third-party programs that the test and its variant need.
    pub fn programs(&self) -> Vec<&'static str> {
        let of_variant = self.variant.map_or(&[][..], Variant::programs);
        [self.test.programs, of_variant].concat()
    }

    pub fn is_external(&self) -> bool {
        !self.programs().is_empty()
    }

    /// Returns whether `cargo test --workspace` runs the case, instead of `tests/external.sh`.
    pub fn is_default(&self) -> bool {
        self.test.role == Role::Guarantee && self.variant.is_none() && !self.is_external()
    }

    pub fn devices(&self) -> &'static [&'static str] {
        self.test.devices
    }

    pub fn environment(&self) -> &'static [(&'static str, &'static str)] {
        self.variant.map_or(&[], Variant::environment)
    }

    /// Returns whether the case needs the full scale, and this run has not asked for it.
    pub fn is_beyond_scale(&self) -> bool {
        self.test.scale == Scale::Full && !scale::is_full()
    }

    pub fn needs_host_network(&self) -> bool {
        self.test.network == Network::Host
    }

    /// Returns the CPU demand. Third-party programs are assumed to keep a core busy.
    pub fn load(&self) -> Load {
        match self.test.load {
            Load::Light if self.is_external() => Load::Busy,
            load => load,
        }
    }

    /// Returns the sort key for the start order: long tests first, timed tests last and together.
    /// The name hash interleaves busy and light tests deterministically.
    pub fn start_order(&self) -> (bool, Length, u64) {
        let hash = xxhash_rust::xxh3::xxh3_64(self.name.as_bytes());
        (self.load() == Load::Timed, self.test.length, hash)
    }

    /// Returns the cargo command that runs only this case.
    pub fn command_line(&self) -> String {
        let ignored = if self.is_external() { " --ignored" } else { "" };
        let name = &self.name;
        format!("cargo test --workspace --test cluster --{ignored} --exact {name}")
    }
}
