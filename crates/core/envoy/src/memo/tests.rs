//! Weak references show what the caches keep alive.

use super::{inputs::Tracked, *};
use ikada_model::{Json, Key, Kind, Timestamp};
use ikada_world::{Command, EntryMeta, Op, Put};
use std::sync::Weak;

const MIB: usize = 1 << 20;

#[derive(PartialEq, Eq, Hash)]
struct Large(usize);

impl Remembered for Large {
    type Value = Arc<()>;
    const NAME: &'static str = "large";
    fn weight(&self, _: &Arc<()>) -> usize {
        MIB
    }
}

#[derive(PartialEq, Eq, Hash)]
struct Named(String);

impl Remembered for Named {
    type Value = ();
    const NAME: &'static str = "named";
    fn weight(&self, (): &()) -> usize {
        0
    }
}

fn proxy(number: usize) -> Key {
    Key::new(Kind::Dataplane, "m", &format!("p{number}"))
}

fn large(memo: &Memo, number: usize) -> Weak<()> {
    Arc::downgrade(&memo.intern(Large(number), Arc::default))
}

fn is_alive(value: &Weak<()>) -> bool {
    value.strong_count() > 0
}

fn alive(values: &[Weak<()>]) -> usize {
    values.iter().filter(|value| is_alive(value)).count()
}

fn tidy(memo: &Memo, is_connected: impl Fn(&Key) -> bool) {
    memo.tidy(&World::default(), &Settings::default(), is_connected);
}

fn world_with(key: Key) -> World {
    let command = Command {
        id: [1; 16],
        ops: vec![Op::Put(Put::new(key, Default::default(), Json::default()))],
    };
    let entry = EntryMeta {
        index: 1,
        time: Timestamp::from_millis(1),
    };
    let (world, _, outcome) = World::default().apply(entry, &command);
    outcome.unwrap();
    world
}

#[test]
fn a_generation_releases_what_only_the_previous_one_has_used() {
    let memo = Memo::default();
    let of_idle_proxy = memo.for_proxy(&proxy(0), || large(&memo, 0));
    let versions: Vec<_> = (1..100)
        .map(|n| memo.for_proxy(&proxy(1), || large(&memo, n)))
        .collect();
    assert!(alive(&versions) <= 2);
    assert!(is_alive(&versions[98]));
    assert!(is_alive(&of_idle_proxy));
}

#[test]
fn a_hit_keeps_the_parts_of_an_entry_until_the_last_proxy_has_left() {
    let memo = Memo::default();
    let mut part = Weak::new();
    let key = || Named("whole".into());
    memo.for_proxy(&proxy(0), || memo.intern(key(), || part = large(&memo, 0)));
    memo.for_proxy(&proxy(1), || memo.intern(key(), || panic!("a miss")));
    tidy(&memo, |key| *key == proxy(1));
    assert!(is_alive(&part));
    tidy(&memo, |_| false);
    assert!(!is_alive(&part));
    assert!(memo.sizes().iter().all(|size| size.bytes == 0));
}

#[test]
fn an_outdated_value_is_dropped_and_its_user_keeps_the_next_one() {
    let memo = Memo::default();
    let settings = Settings::default();
    let make = |world: &World| {
        let tick = memo.see(world, &settings);
        let tracked = Tracked::new(world, &settings);
        tracked.mesh("m");
        let (value, effort) = measure(Arc::<()>::default);
        memo.put(Large(0), value.clone(), tracked.trace(tick), effort);
        Arc::downgrade(&value)
    };
    let first = memo.for_proxy(&proxy(0), || make(&World::default()));
    memo.tidy(
        &world_with(Key::new(Kind::Mesh, "", "other")),
        &settings,
        |_| true,
    );
    assert!(is_alive(&first));
    let changed = world_with(Key::new(Kind::Mesh, "", "m"));
    memo.tidy(&changed, &settings, |_| true);
    assert!(!is_alive(&first));
    // Endpoints are renewed like this, without a generation.
    let second = make(&changed);
    memo.tidy(&changed, &settings, |_| true);
    assert!(is_alive(&second));
}

#[test]
fn above_the_budget_the_oldest_proxies_are_evicted() {
    let memo = Memo::default();
    let mut settings = Settings::default();
    settings.budget.bytes = 4 * MIB;
    memo.see(&World::default(), &settings);
    let fitting = Memo::budget(&settings) / MIB;
    let mut values = Vec::new();
    for n in 0..200 {
        values.push(memo.for_proxy(&proxy(n), || large(&memo, n)));
        assert!(alive(&values) <= fitting + 1);
    }
    assert!(values.iter().rev().take(fitting / 2).all(is_alive));
    // The budget also holds for work that belongs to no proxy.
    values.extend((200..400).map(|n| large(&memo, n)));
    assert!(alive(&values) <= fitting + 1);
}

#[test]
fn work_that_exceeds_its_budget_leaves_no_lease_behind() {
    let memo = Memo::default();
    let mut part = Weak::new();
    let result = budget::run(budget::Limits::PROXY, || {
        memo.intern(Named("whole".into()), || {
            part = large(&memo, 0);
            budget::bytes(usize::MAX);
        });
    });
    assert!(result.is_err());
    assert!(is_alive(&part));
    tidy(&memo, |_| true);
    assert!(!is_alive(&part));
}

#[test]
fn a_key_is_weighed_without_saying_so() {
    let memo = Memo::default();
    memo.intern(Named("n".repeat(MIB)), || ());
    assert!(
        memo.sizes()
            .iter()
            .any(|size| size.name == "named" && size.bytes > MIB)
    );
}

#[test]
fn a_replaced_value_does_not_pile_up_in_unused_keys() {
    #[derive(PartialEq, Eq, Hash)]
    struct Derived(ByPtr<()>);
    impl Remembered for Derived {
        type Value = ();
        const NAME: &'static str = "derived";
        fn weight(&self, (): &()) -> usize {
            0
        }
    }
    let memo = Memo::default();
    let generate = || {
        let (value, effort) = measure(Arc::<()>::default);
        memo.put(Large(0), value.clone(), Trace::of_all(1, []), effort);
        memo.intern(Derived(ByPtr(value.clone())), || ());
        Arc::downgrade(&value)
    };
    let versions: Vec<_> = (0..100)
        .map(|_| memo.for_proxy(&proxy(0), generate))
        .collect();
    assert!(alive(&versions) <= 2);
}

#[test]
fn generation_leaves_sweeps_to_the_sweeper_unless_it_falls_behind() {
    let (wake, woken) = std::sync::mpsc::channel();
    let memo = Memo::with_sweeper(move || wake.send(()).unwrap());
    let generate = |n| memo.for_proxy(&proxy(0), || large(&memo, n));
    let mut versions: Vec<_> = (0..10).map(generate).collect();
    assert_eq!(alive(&versions), 10);
    assert!(woken.try_recv().is_ok());
    memo.sweep();
    assert_eq!(alive(&versions), 1);
    versions.extend((10..200).map(generate));
    assert!(alive(&versions) < 40);
}
