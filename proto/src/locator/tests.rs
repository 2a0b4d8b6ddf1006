//! Searches in a model of a volume that changes after every request.

use std::cell::RefCell;
use std::convert::Infallible;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

#[derive(Clone, Copy, Debug)]
enum Event {
    Nothing,
    Migrate(usize),
    /// Adds a set, and moves the object there.
    Add,
    /// Drains a set into another one, and removes it.
    Remove(usize, usize),
    Fail(usize),
    Return(usize),
}

struct Volume {
    sets: Vec<SetIndex>,
    next_index: u32,
    down: Vec<SetIndex>,
    home: Option<SetIndex>,
    /// With [`Passes::One`]: for each set that the object has left, where it went.
    hints: Vec<(SetIndex, SetIndex)>,
    passes: Passes,
    /// The migrations between unchanged sets that a search must withstand.
    migrations_left: u32,
    has_failed: bool,
    requests: u32,
}

impl Volume {
    fn pick(&self, at: usize) -> SetIndex {
        self.sets[at % self.sets.len()]
    }

    fn migrate(&mut self, to: SetIndex) {
        if let Some(from) = self.home.filter(|it| *it != to) {
            self.hints.retain(|it| it.0 != from);
            self.hints.push((from, to));
            self.home = Some(to);
        }
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Nothing => {}
            Event::Migrate(_) if self.migrations_left == 0 => {}
            Event::Migrate(to) => {
                self.migrations_left -= 1;
                self.migrate(self.pick(to));
            }
            Event::Add => {
                let added = SetIndex(self.next_index);
                self.next_index += 1;
                self.sets.push(added);
                self.migrate(added);
            }
            Event::Remove(..) if self.sets.len() == 1 => {}
            Event::Remove(at, heir) => {
                let removed = self.pick(at);
                self.sets.retain(|it| *it != removed);
                if self.home == Some(removed) {
                    self.migrate(self.pick(heir));
                }
                self.hints.retain(|it| it.0 != removed && it.1 != removed);
            }
            Event::Fail(at) => {
                self.has_failed = true;
                self.down.push(self.pick(at));
            }
            Event::Return(at) => {
                let returned = self.pick(at);
                self.down.retain(|it| *it != returned);
            }
        }
    }

    fn reply(&mut self, set: SetIndex, if_down: IfDown) -> Reply<()> {
        self.requests += 1;
        let hint = self.hints.iter().find(|it| it.0 == set);
        match hint {
            _ if if_down == IfDown::Skip && self.down.contains(&set) => Reply::Down,
            _ if self.home == Some(set) => Reply::Here(()),
            Some((_, to)) if self.passes == Passes::One => Reply::MovedTo(*to),
            Some(_) | None => Reply::Lacks,
        }
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let at = || 0..8_usize;
    let event = prop_oneof![
        3 => Just(Event::Nothing),
        4 => at().prop_map(Event::Migrate),
        1 => Just(Event::Add),
        1 => (at(), at()).prop_map(|(set, heir)| Event::Remove(set, heir)),
        1 => at().prop_map(Event::Fail),
        1 => at().prop_map(Event::Return),
    ];
    prop::collection::vec(event, 0..=RESTARTS_MAX as usize)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 20_000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn only_a_missing_object_is_absent(
        sets in 1..5_u32,
        home in prop::option::weighted(0.8, 0..8_u32),
        likely in prop::option::of(0..8_u32),
        passes in prop_oneof![Just(Passes::One), Just(Passes::Several)],
        if_down in prop_oneof![Just(IfDown::Skip), Just(IfDown::Wait)],
        events in events(),
    ) {
        let volume = RefCell::new(Volume {
            sets: Vec::from_iter((0..sets).map(SetIndex)),
            next_index: sets,
            down: Vec::new(),
            home: home.map(|it| SetIndex(it % sets)),
            hints: Vec::new(),
            passes,
            migrations_left: PASSES - 1,
            has_failed: false,
            requests: 0,
        });
        let mut events = events.into_iter();
        let candidates = || {
            let sets = volume.borrow().sets.clone();
            Ok::<_, Infallible>(Candidates { sets, passes })
        };
        let ask = |set, if_down| {
            let mut volume = volume.borrow_mut();
            let reply = volume.reply(set, if_down);
            volume.apply(events.next().unwrap_or(Event::Nothing));
            Ok(reply)
        };
        let locator = Locator { likely: likely.map(SetIndex), if_down };
        let Ok(location) = locator.search(candidates, ask);
        let volume = volume.into_inner();
        let may_be_unknown = volume.has_failed && (if_down == IfDown::Skip || passes == Passes::One);
        match location {
            Location::Found(..) => prop_assert!(home.is_some()),
            Location::Absent => prop_assert_eq!(home, None),
            Location::Unknown => prop_assert!(may_be_unknown),
        }
        prop_assert!(volume.requests < 200);
    }
}

fn search_in_three_sets(reply: impl Fn(SetIndex) -> Reply<()>) -> (Location<()>, Vec<u32>) {
    let candidates = Candidates {
        sets: Vec::from_iter((0..3).map(SetIndex)),
        passes: Passes::Several,
    };
    let locator = Locator {
        likely: Some(SetIndex(1)),
        if_down: IfDown::Skip,
    };
    let mut asked = Vec::new();
    let ask = |set: SetIndex, _| {
        asked.push(set.0);
        Ok::<_, Infallible>(reply(set))
    };
    let Ok(location) = locator.search(|| Ok(candidates.clone()), ask);
    (location, asked)
}

#[test]
fn an_object_in_its_likely_set_costs_one_request() {
    let found = search_in_three_sets(|_| Reply::Here(()));
    assert_eq!(found, (Location::Found(SetIndex(1), ()), vec![1]));
}

#[test]
fn a_set_that_is_down_is_asked_once_and_makes_the_outcome_unknown() {
    let found = search_in_three_sets(|set| match set {
        SetIndex(1) => Reply::Down,
        _ => Reply::Lacks,
    });
    assert_eq!(found, (Location::Unknown, vec![1, 0, 2, 0, 2, 0, 2]));
}
