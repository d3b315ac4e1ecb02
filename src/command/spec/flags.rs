//! Command flags, ACL categories and key access flags.
//!
//! Each is an enum in the order in which `COMMAND INFO` lists its members. A set of them is a bit
//! mask, so command specs can be constants.

/// A property of a command, as `COMMAND INFO` reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flag {
    /// It may change keys.
    Write,
    /// It reads keys and changes none.
    Readonly,
    /// It may increase memory use, so it is rejected when memory is full.
    Denyoom,
    /// It is an administrative command.
    Admin,
    /// It is a pub/sub command.
    Pubsub,
    /// It may not run inside a script.
    Noscript,
    /// It may block the client.
    Blocking,
    /// It is allowed while the node loads its data from disk.
    Loading,
    /// It is allowed while the node's data may be out of date.
    Stale,
    /// MONITOR shows the commands that it runs instead of the command itself.
    SkipMonitor,
    /// It is kept out of the slow log.
    SkipSlowlog,
    /// It takes constant or logarithmic time.
    Fast,
    /// It needs no authentication.
    NoAuth,
    /// It is not a write, but `CLIENT PAUSE WRITE` holds it up. Not reported by `COMMAND INFO`.
    MayReplicate,
    /// Its key arguments may be absent.
    NoMandatoryKeys,
    /// It is not allowed while a new data set is loaded asynchronously.
    NoAsyncLoading,
    /// It is not allowed in a transaction.
    NoMulti,
    /// Its key positions depend on other arguments.
    Movablekeys,
    /// It is allowed while a long-running script keeps the node busy.
    AllowBusy,
    /// It is a blind write, independent of the key's current state, so a fallback replica may run
    /// it. Kvorum-specific and not reported by `COMMAND INFO`. See [`super::Spec::is_blind`].
    Blind,
    /// It builds a whole collection from another key or an argument, so it may be slow.
    /// Kvorum-specific and not reported by `COMMAND INFO`.
    BuildsCollection,
    /// It only describes a key, which does not count as an access for eviction. Kvorum-specific and
    /// not reported by `COMMAND INFO`.
    NoTouch,
    /// It writes as [one actor on all nodes](crate::kv::restore). Kvorum-specific and not
    /// reported by `COMMAND INFO`.
    Restores,
    /// It rewrites one JSON document, so it may be slow. Kvorum-specific and not reported by
    /// `COMMAND INFO`.
    EditsDocument,
    /// It may log stored strings or elements again, to move them or change a TTL. Kvorum-specific
    /// and not reported by `COMMAND INFO`.
    LogsStoredData,
    /// It may store a value of a size that it only names, so the memory is checked after each call.
    /// Kvorum-specific and not reported by `COMMAND INFO`.
    ReservesMemory,
}

impl Flag {
    const REPORTED: [(Flag, &'static str); 18] = [
        (Flag::Write, "write"),
        (Flag::Readonly, "readonly"),
        (Flag::Denyoom, "denyoom"),
        (Flag::Admin, "admin"),
        (Flag::Pubsub, "pubsub"),
        (Flag::Noscript, "noscript"),
        (Flag::Blocking, "blocking"),
        (Flag::Loading, "loading"),
        (Flag::Stale, "stale"),
        (Flag::SkipMonitor, "skip_monitor"),
        (Flag::SkipSlowlog, "skip_slowlog"),
        (Flag::Fast, "fast"),
        (Flag::NoAuth, "no_auth"),
        (Flag::NoMandatoryKeys, "no_mandatory_keys"),
        (Flag::NoAsyncLoading, "no_async_loading"),
        (Flag::NoMulti, "no_multi"),
        (Flag::Movablekeys, "movablekeys"),
        (Flag::AllowBusy, "allow_busy"),
    ];
}

/// A set of [`Flag`]s.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CommandFlags(u32);

impl CommandFlags {
    /// The set of `flags`.
    pub const fn of(flags: &[Flag]) -> CommandFlags {
        let (mut bits, mut at) = (0, 0);
        while at < flags.len() {
            bits |= 1 << flags[at] as u32;
            at += 1;
        }
        CommandFlags(bits)
    }

    /// Whether `flag` is in the set.
    pub const fn has(self, flag: Flag) -> bool {
        self.0 & (1 << flag as u32) != 0
    }

    /// The names that `COMMAND INFO` reports.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Flag::REPORTED.into_iter().filter(move |(flag, _)| self.has(*flag)).map(|(_, name)| name)
    }
}

/// An ACL category, by which operators allow and forbid commands in bulk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AclCategory {
    /// Keys of any type.
    Keyspace,
    /// Reads keys.
    Read,
    /// Changes keys.
    Write,
    /// Sets.
    Set,
    /// Sorted sets.
    Sortedset,
    /// Lists.
    List,
    /// Hashes.
    Hash,
    /// Strings.
    String,
    /// Bitmaps.
    Bitmap,
    /// HyperLogLogs.
    Hyperloglog,
    /// Geo indexes.
    Geo,
    /// Streams.
    Stream,
    /// Publish and subscribe.
    Pubsub,
    /// Administrative commands.
    Admin,
    /// Takes constant or logarithmic time.
    Fast,
    /// Is not fast.
    Slow,
    /// May block the client.
    Blocking,
    /// Can hurt the cluster or its clients.
    Dangerous,
    /// Connection management.
    Connection,
    /// MULTI, EXEC and related commands.
    Transaction,
    /// Scripts.
    Scripting,
    /// JSON documents.
    Json,
    /// Search indexes.
    Search,
    /// Bloom filters.
    Bloom,
}

impl AclCategory {
    /// Every category with its name, in Redis's order.
    pub const ALL: [(AclCategory, &'static str); 24] = [
        (AclCategory::Keyspace, "keyspace"),
        (AclCategory::Read, "read"),
        (AclCategory::Write, "write"),
        (AclCategory::Set, "set"),
        (AclCategory::Sortedset, "sortedset"),
        (AclCategory::List, "list"),
        (AclCategory::Hash, "hash"),
        (AclCategory::String, "string"),
        (AclCategory::Bitmap, "bitmap"),
        (AclCategory::Hyperloglog, "hyperloglog"),
        (AclCategory::Geo, "geo"),
        (AclCategory::Stream, "stream"),
        (AclCategory::Pubsub, "pubsub"),
        (AclCategory::Admin, "admin"),
        (AclCategory::Fast, "fast"),
        (AclCategory::Slow, "slow"),
        (AclCategory::Blocking, "blocking"),
        (AclCategory::Dangerous, "dangerous"),
        (AclCategory::Connection, "connection"),
        (AclCategory::Transaction, "transaction"),
        (AclCategory::Scripting, "scripting"),
        (AclCategory::Json, "json"),
        (AclCategory::Search, "search"),
        (AclCategory::Bloom, "bloom"),
    ];

    /// Looks up a category by name, ignoring case.
    pub fn from_name(name: &[u8]) -> Option<AclCategory> {
        let known = |(_, word): &&(AclCategory, &str)| word.as_bytes().eq_ignore_ascii_case(name);
        AclCategory::ALL.iter().find(known).map(|(category, _)| *category)
    }
}

/// A set of [`AclCategory`]s.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AclCategories(u32);

impl AclCategories {
    /// The set of `categories`.
    pub const fn of(categories: &[AclCategory]) -> AclCategories {
        let (mut bits, mut at) = (0, 0);
        while at < categories.len() {
            bits |= 1 << categories[at] as u32;
            at += 1;
        }
        AclCategories(bits)
    }

    /// The categories that follow from a command's flags; Redis derives them in the same way.
    pub const fn implied(flags: CommandFlags) -> AclCategories {
        const RULES: [(Flag, AclCategory); 7] = [
            (Flag::Write, AclCategory::Write),
            (Flag::Readonly, AclCategory::Read),
            (Flag::Admin, AclCategory::Admin),
            (Flag::Admin, AclCategory::Dangerous),
            (Flag::Pubsub, AclCategory::Pubsub),
            (Flag::Fast, AclCategory::Fast),
            (Flag::Blocking, AclCategory::Blocking),
        ];
        let mut bits = if flags.has(Flag::Fast) { 0 } else { 1 << AclCategory::Slow as u32 };
        let mut at = 0;
        while at < RULES.len() {
            if flags.has(RULES[at].0) {
                bits |= 1 << RULES[at].1 as u32;
            }
            at += 1;
        }
        AclCategories(bits)
    }

    /// The categories of a command with these flags and its `own` categories.
    pub(crate) const fn of_command(flags: CommandFlags, own: AclCategories) -> AclCategories {
        let all = AclCategories::implied(flags).union(own);
        // `+@read` must allow neither scripts nor `KV.CLUSTER` and its like, which change no key.
        match flags.has(Flag::Admin) || flags.has(Flag::NoAuth) || own.has(AclCategory::Scripting) {
            true => AclCategories(all.0 & !(1 << AclCategory::Read as u32)),
            false => all,
        }
    }

    /// The union of both sets.
    #[must_use]
    pub const fn union(self, other: AclCategories) -> AclCategories {
        AclCategories(self.0 | other.0)
    }

    /// Whether `category` is in the set.
    pub const fn has(self, category: AclCategory) -> bool {
        self.0 & (1 << category as u32) != 0
    }

    /// The names, in Redis's order.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        AclCategory::ALL.into_iter().filter(move |(c, _)| self.has(*c)).map(|(_, name)| name)
    }
}

/// How a command accesses a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Modifies the existing value and may return it.
    Rw,
    /// Reads.
    Ro,
    /// Overwrites the value, whatever it was.
    Ow,
    /// Removes.
    Rm,
    /// The reply contains the value or data derived from it: `access` in COMMAND.
    Exposed,
    /// The value is updated.
    Update,
    /// Data is added, and none is overwritten or deleted.
    Insert,
    /// Data is deleted from the value.
    Delete,
    /// The flags depend on other arguments.
    VariableFlags,
    /// The argument is not a key, but is mapped to a slot like one.
    NotKey,
}

/// A set of [`Access`]es.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AccessFlags(u16);

impl AccessFlags {
    const NAMES: [(Access, &'static str); 10] = [
        (Access::Rw, "RW"),
        (Access::Ro, "RO"),
        (Access::Ow, "OW"),
        (Access::Rm, "RM"),
        (Access::Exposed, "access"),
        (Access::Update, "update"),
        (Access::Insert, "insert"),
        (Access::Delete, "delete"),
        (Access::VariableFlags, "variable_flags"),
        (Access::NotKey, "not_key"),
    ];

    /// The set of `accesses`.
    pub const fn of(accesses: &[Access]) -> AccessFlags {
        let (mut bits, mut at) = (0, 0);
        while at < accesses.len() {
            bits |= 1 << accesses[at] as u16;
            at += 1;
        }
        AccessFlags(bits)
    }

    /// Whether `access` is in the set.
    pub const fn has(self, access: Access) -> bool {
        self.0 & (1 << access as u16) != 0
    }

    /// The names, in Redis's order.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        AccessFlags::NAMES.into_iter().filter(move |(a, _)| self.has(*a)).map(|(_, name)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_names_follow_redis_order() {
        let flags = CommandFlags::of(&[Flag::Fast, Flag::Blind, Flag::Write, Flag::Denyoom]);
        assert_eq!(flags.names().collect::<Vec<_>>(), ["write", "denyoom", "fast"]);
        assert!(flags.has(Flag::Blind) && !flags.has(Flag::Readonly));
        let accesses = AccessFlags::of(&[Access::Update, Access::Ow]);
        assert_eq!(accesses.names().collect::<Vec<_>>(), ["OW", "update"]);
    }

    #[test]
    fn flags_imply_categories() {
        let implied = AclCategories::implied(CommandFlags::of(&[Flag::Admin, Flag::Noscript]));
        assert_eq!(implied.names().collect::<Vec<_>>(), ["admin", "slow", "dangerous"]);
        let implied = AclCategories::implied(CommandFlags::of(&[Flag::Readonly, Flag::Fast]));
        let all = implied.union(AclCategories::of(&[AclCategory::String]));
        assert_eq!(all.names().collect::<Vec<_>>(), ["read", "string", "fast"]);
    }

    #[test]
    fn category_lookup_ignores_case() {
        assert_eq!(AclCategory::from_name(b"SortedSet"), Some(AclCategory::Sortedset));
        assert_eq!(AclCategory::from_name(b"sorted"), None);
    }
}
