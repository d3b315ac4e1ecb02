//! Keyspace event classes, and the set of them that a node publishes (`notify-keyspace-events`).

use std::fmt;

/// The class of a keyspace event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum EventClass {
    /// Type-independent commands: DEL, EXPIRE, RENAME, …
    Generic,
    /// Strings.
    String,
    /// Lists.
    List,
    /// Sets.
    Set,
    /// Hashes.
    Hash,
    /// Sorted sets.
    Zset,
    /// A key has expired.
    Expired,
    /// A key was evicted because memory was full.
    Evicted,
    /// Streams.
    Stream,
    /// Modules.
    Module,
    /// A key was created.
    New,
    /// A read did not find its key.
    Miss,
    /// Not a class: events go to `__keyspace@0__:KEY`.
    KeyspaceChannel,
    /// Not a class: events go to `__keyevent@0__:EVENT`.
    KeyeventChannel,
}

use EventClass::{
    Evicted, Expired, Generic, Hash, KeyeventChannel, KeyspaceChannel, List, Miss, Module, New,
    Set, Stream, String, Zset,
};

/// The flag letters, in the order in which Redis prints them.
const LETTERS: [(EventClass, char); 14] = [
    (Generic, 'g'),
    (String, '$'),
    (List, 'l'),
    (Set, 's'),
    (Hash, 'h'),
    (Zset, 'z'),
    (Expired, 'x'),
    (Evicted, 'e'),
    (Stream, 't'),
    (Module, 'd'),
    (New, 'n'),
    (KeyspaceChannel, 'K'),
    (KeyeventChannel, 'E'),
    (Miss, 'm'),
];

/// A set of [`EventClass`]es.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EventClassSet(u16);

impl EventClassSet {
    /// No class.
    pub const NONE: EventClassSet = EventClassSet(0);

    /// What `A` stands for.
    const ALL: EventClassSet = EventClassSet::from_slice(&[
        Generic, String, List, Set, Hash, Zset, Expired, Evicted, Stream, Module,
    ]);

    const fn from_slice(classes: &[EventClass]) -> EventClassSet {
        let (mut bits, mut at) = (0, 0);
        while at < classes.len() {
            bits |= 1 << classes[at] as u16;
            at += 1;
        }
        EventClassSet(bits)
    }

    /// Reads the letters of `notify-keyspace-events`; `None` if one is unknown.
    pub fn parse(text: &str) -> Option<EventClassSet> {
        text.chars().try_fold(EventClassSet::NONE, |EventClassSet(all), letter| match letter {
            'A' => Some(EventClassSet(all | EventClassSet::ALL.0)),
            _ => {
                let (class, _) = LETTERS.iter().find(|(_, known)| *known == letter)?;
                Some(EventClassSet(all | 1 << *class as u16))
            }
        })
    }

    /// The set as a bit mask, for sending to peers.
    pub const fn bits(self) -> u16 {
        self.0
    }

    /// Decodes a peer's bit mask, ignoring classes that this version does not know.
    pub const fn from_bits(bits: u16) -> EventClassSet {
        EventClassSet(bits & ((1 << LETTERS.len()) - 1))
    }

    /// Whether the set contains `class`.
    pub const fn contains(self, class: EventClass) -> bool {
        self.0 & 1 << class as u16 != 0
    }

    /// Whether any notification channel is enabled.
    pub const fn is_enabled(self) -> bool {
        self.contains(KeyspaceChannel) || self.contains(KeyeventChannel)
    }
}

impl fmt::Display for EventClassSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Redis omits `n` when it prints `A`.
        let has_all = self.0 & EventClassSet::ALL.0 == EventClassSet::ALL.0;
        let is_shown = |class: EventClass| {
            !has_all || matches!(class, KeyspaceChannel | KeyeventChannel | Miss)
        };
        if has_all {
            f.write_str("A")?;
        }
        let shown = LETTERS.iter().filter(|(class, _)| self.contains(*class) && is_shown(*class));
        shown.map(|(_, letter)| *letter).try_for_each(|letter| write!(f, "{letter}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_print_in_redis_order() {
        for (input, shown) in [
            ("KEA", "AKE"),
            ("g$lshzxetd", "A"),
            ("Kn", "nK"),
            ("AKEmn", "AKEm"),
            ("Elsx", "lsxE"),
            ("Emn$", "$nEm"),
            ("", ""),
        ] {
            let classes = EventClassSet::parse(input).expect(input);
            assert_eq!(classes.to_string(), shown);
            assert_eq!(EventClassSet::from_bits(classes.bits()), classes);
        }
        assert_eq!(EventClassSet::parse("KQ"), None);
        assert!(!EventClassSet::parse("A").expect("all").is_enabled());
        assert!(EventClassSet::parse("AKEmn").expect("all").contains(New));
    }
}
