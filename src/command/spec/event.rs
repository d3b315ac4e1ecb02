//! Keyspace events that commands emit for the keys they change.
//!
//! Every mutation carries its events, so a command cannot forget them. Two events need not be
//! listed, because the executor detects them: that a key was created, and that a collection was
//! deleted with its last element.

use kvorum_base::events::EventClass;
use kvorum_value::mutation::Mutation;

/// One keyspace event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyEvent {
    /// The event class, which `notify-keyspace-events` selects by.
    pub class: EventClass,
    /// The event name.
    pub name: &'static str,
    /// Whether the event refers to the key of the previous mutation.
    pub on_previous_key: bool,
}

/// The events of one mutation, in publishing order.
pub type KeyEvents = &'static [KeyEvent];

/// A write that a command requests: the key, the mutation and its events.
pub type KeyMutation<'a> = (&'a [u8], Mutation<'a>, KeyEvents);

impl KeyEvent {
    /// An event of this class.
    pub const fn new(class: EventClass, name: &'static str) -> KeyEvent {
        KeyEvent { class, name, on_previous_key: false }
    }

    /// An event of the generic class, which applies to keys of any type.
    pub(crate) const fn generic(name: &'static str) -> KeyEvent {
        KeyEvent::new(EventClass::Generic, name)
    }

    /// Makes the event refer to the key of the previous mutation.
    #[must_use]
    pub const fn on_previous_key(mut self) -> KeyEvent {
        self.on_previous_key = true;
        self
    }
}

/// For a mutation that clients cannot observe.
pub const NO_EVENTS: KeyEvents = &[];

/// The key was deleted.
pub const DEL: KeyEvents = &[KeyEvent::generic("del")];

/// The key's expiry time was set or changed.
pub(crate) const EXPIRE: KeyEvents = &[KeyEvent::generic("expire")];

/// The key's TTL was removed.
pub const PERSIST: KeyEvents = &[KeyEvent::generic("persist")];

/// The key was created, whether or not it replaced an existing one.
pub(crate) const NEW: KeyEvent = KeyEvent::new(EventClass::New, "new");

/// A read found no such key.
pub const MISS: KeyEvents = &[KeyEvent::new(EventClass::Miss, "keymiss")];
