//! The laws of keyspaces, on prefixes of few letters that often lie in each other.

use proptest::prelude::*;

use super::*;

const DEFAULT: (usize, usize) = (1, 2);

fn of((r, w): (usize, usize)) -> Contract {
    Contract::new(3, r, w).unwrap()
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    proptest::string::bytes_regex("[ab]{1,4}").expect("a pattern")
}

fn contracts() -> impl Strategy<Value = (usize, usize)> {
    (1usize..=3, 1usize..=3)
}

/// A prefix, its contract unless it is dropped, and whether all is settled then.
type Step = (Vec<u8>, Option<(usize, usize)>, bool);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    proptest::collection::vec((text(), proptest::option::of(contracts()), any::<bool>()), 0..12)
}

fn grown(steps: &[Step]) -> Keyspaces {
    let mut all = Keyspaces::default();
    for (since, (prefix, contract, settles)) in (2..).zip(steps) {
        let next = match contract {
            Some(contract) => all.with(prefix, of(*contract), of(DEFAULT), since),
            None => all.without(prefix, of(DEFAULT), since),
        };
        all = next.unwrap_or(all);
        if *settles {
            all = all.settled(|_| true).unwrap_or(all);
        }
    }
    all
}

fn counting(all: &Keyspaces, key: &[u8]) -> Vec<Contract> {
    let place = all.of(key).map(|one| all.place(&one.prefix).unwrap());
    all.counting(place, of(DEFAULT))
}

proptest! {
    #[test]
    fn the_longest_prefix_counts(steps in steps(), key in text()) {
        let all = grown(&steps);
        let longest = all.all().iter().filter(|one| key.starts_with(&one.prefix));
        prop_assert_eq!(all.of(&key), longest.max_by_key(|one| one.prefix.len()));
        prop_assert!(all.all().windows(2).all(|two| two[0].prefix < two[1].prefix));
    }

    /// Two nodes of which one does not know the latest version yet have all in common that counted before it.
    #[test]
    fn what_counted_before_a_step_counts_behind_it(
        steps in steps(), prefix in text(), contract in proptest::option::of(contracts()), key in text()
    ) {
        let before = grown(&steps);
        let after = match contract {
            Some(contract) => before.with(&prefix, of(contract), of(DEFAULT), 99),
            None => before.without(&prefix, of(DEFAULT), 99),
        };
        if let Ok(after) = after {
            let now = counting(&after, &key);
            prop_assert!(counting(&before, &key).iter().all(|one| now.contains(one)));
            let is_new = after.of(&key).is_some_and(|one| one.prefix == prefix);
            prop_assert!(!is_new || contract.is_none_or(|contract| now.contains(&of(contract))));
        }
    }

    #[test]
    fn settled_ones_go_by_one_contract(steps in steps(), key in text()) {
        let all = grown(&steps);
        let all = all.settled(|_| true).unwrap_or(all);
        prop_assert_eq!(counting(&all, &key).len(), 1);
        prop_assert_eq!((all.unsettled(), all.settled(|_| true)), (None, None));
    }

    #[test]
    fn they_are_read_as_they_were_written(steps in steps(), garbage: Vec<u8>) {
        let (all, mut bytes) = (grown(&steps), Vec::new());
        all.encode(&mut bytes);
        let mut cursor = Cursor::new(&bytes);
        prop_assert_eq!(Keyspaces::decode(&mut cursor), Ok(all));
        prop_assert!(cursor.end().is_ok());
        for cut in 0..bytes.len() {
            prop_assert!(Keyspaces::decode(&mut Cursor::new(&bytes[..cut])).is_err());
        }
        let _ = Keyspaces::decode(&mut Cursor::new(&garbage));
    }
}

#[test]
fn what_cannot_be_is_refused() {
    let (none, default) = (Keyspaces::default(), of(DEFAULT));
    let with = |prefix: &[u8], contract| none.with(prefix, contract, default, 2);
    assert_eq!(with(b"", default), Err(Refused::Default));
    assert_eq!(with(&[b'a'; 129], default), Err(Refused::Long(129)));
    assert_eq!(with(b"a", Contract::new(5, 1, 2).unwrap()), Err(Refused::Unsettled));
    assert_eq!(none.without(b"a", default, 2), Err(Refused::Missing));
    let one = with(b"a", of((2, 2))).unwrap();
    assert_eq!(one.with(b"a", default, default, 3), Err(Refused::There(of((2, 2)))));
    let dropped = one.without(b"a", default, 3).unwrap();
    assert_eq!(dropped.without(b"a", default, 4), Err(Refused::Missing));
    assert!(dropped.with(b"a", default, default, 4).is_ok());
    let add = |all: Keyspaces, number: u8| all.with(&[number], default, default, 2).unwrap();
    let full = (0..KEYSPACES_MAX as u8).fold(none, add);
    assert_eq!(full.with(b"zz", default, default, 3), Err(Refused::Many));
}

#[test]
fn nothing_is_awaited_where_nothing_changes() {
    let (none, default) = (Keyspaces::default(), of(DEFAULT));
    let same = none.with(b"a", default, default, 2).unwrap();
    assert_eq!(same.unsettled(), None);
    assert_eq!(same.without(b"a", default, 3), Ok(none));
}
