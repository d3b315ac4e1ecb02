//! Command documentation: summary, first version, complexity and argument tree.
//!
//! `COMMAND DOCS`, the `HELP` subcommands and docs/commands.md are all generated from it.

use std::fmt::Write;

/// The documentation group of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommandGroup {
    /// Commands on keys of any type.
    Generic,
    /// Strings and counters.
    String,
    /// Bitmaps.
    Bitmap,
    /// HyperLogLogs.
    Hyperloglog,
    /// Bloom filters.
    Bloom,
    /// Hashes.
    Hash,
    /// Lists.
    List,
    /// Sets.
    Set,
    /// Sorted sets.
    SortedSet,
    /// Geo indexes.
    Geo,
    /// Streams.
    Stream,
    /// JSON documents.
    Json,
    /// Search indexes.
    Search,
    /// Connection management.
    Connection,
    /// Node management.
    Server,
    /// The cluster, as Redis Cluster clients see it.
    Cluster,
    /// Redis Sentinel's protocol.
    Sentinel,
    /// Pub/sub.
    Pubsub,
    /// Lua scripts and functions.
    Scripting,
    /// Transactions.
    Transactions,
    /// Kvorum-specific commands.
    Kvorum,
}

impl CommandGroup {
    /// The name that `COMMAND DOCS` reports.
    pub const fn name(self) -> &'static str {
        match self {
            CommandGroup::Generic => "generic",
            CommandGroup::String => "string",
            CommandGroup::Bitmap => "bitmap",
            CommandGroup::Hyperloglog => "hyperloglog",
            CommandGroup::Bloom => "bf",
            CommandGroup::Hash => "hash",
            CommandGroup::List => "list",
            CommandGroup::Set => "set",
            CommandGroup::SortedSet => "sorted-set",
            CommandGroup::Geo => "geo",
            CommandGroup::Stream => "stream",
            CommandGroup::Json => "json",
            CommandGroup::Search => "search",
            CommandGroup::Connection => "connection",
            CommandGroup::Server => "server",
            CommandGroup::Cluster => "cluster",
            CommandGroup::Sentinel => "sentinel",
            CommandGroup::Pubsub => "pubsub",
            CommandGroup::Scripting => "scripting",
            CommandGroup::Transactions => "transactions",
            CommandGroup::Kvorum => "kvorum",
        }
    }
}

/// A command's documentation.
#[derive(Clone, Copy, Debug)]
pub struct CommandDocs {
    /// One sentence without a full stop.
    pub summary: &'static str,
    /// The Redis version that introduced the command; for `KV.*`, the Kvorum version.
    pub since: &'static str,
    /// Documentation group.
    pub group: CommandGroup,
    /// Time complexity.
    pub complexity: &'static str,
    /// The version that deprecated the command, and its replacement.
    pub deprecated: Option<(&'static str, &'static str)>,
    /// The arguments after the command name.
    pub args: &'static [Arg],
}

/// The type of an argument.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ArgKind {
    /// Any bytes.
    String,
    /// An integer.
    Integer,
    /// A floating-point number.
    Double,
    /// A key.
    Key,
    /// A glob pattern.
    Pattern,
    /// A Unix timestamp.
    UnixTime,
    /// A keyword without a value.
    PureToken,
    /// One of the nested arguments.
    Oneof,
    /// All of the nested arguments.
    Block,
}

impl ArgKind {
    /// The name that `COMMAND DOCS` reports.
    pub const fn name(self) -> &'static str {
        match self {
            ArgKind::String => "string",
            ArgKind::Integer => "integer",
            ArgKind::Double => "double",
            ArgKind::Key => "key",
            ArgKind::Pattern => "pattern",
            ArgKind::UnixTime => "unix-time",
            ArgKind::PureToken => "pure-token",
            ArgKind::Oneof => "oneof",
            ArgKind::Block => "block",
        }
    }
}

/// One argument of a command, or a group of them.
#[derive(Clone, Copy, Debug)]
pub struct Arg {
    /// The name, which the syntax shows unless the argument is a pure token, a choice or a block.
    pub name: &'static str,
    /// The argument's type.
    pub kind: ArgKind,
    /// For a key, the index of the key spec that locates it.
    pub key_spec: Option<u8>,
    /// The keyword that precedes it; empty if there is none.
    pub token: &'static str,
    /// The version that introduced it, if later than the command.
    pub since: &'static str,
    /// Whether it may be omitted.
    pub optional: bool,
    /// Whether it may be repeated.
    pub multiple: bool,
    /// The nested arguments of a choice or a block.
    pub args: &'static [Arg],
}

impl Arg {
    const fn new(name: &'static str, kind: ArgKind) -> Arg {
        Arg {
            name,
            kind,
            key_spec: None,
            token: "",
            since: "",
            optional: false,
            multiple: false,
            args: &[],
        }
    }

    /// A key, located by the key spec with index `key_spec`.
    pub const fn key(name: &'static str, key_spec: u8) -> Arg {
        Arg { key_spec: Some(key_spec), ..Arg::new(name, ArgKind::Key) }
    }

    /// Any bytes.
    pub const fn string(name: &'static str) -> Arg {
        Arg::new(name, ArgKind::String)
    }

    /// An integer.
    pub const fn integer(name: &'static str) -> Arg {
        Arg::new(name, ArgKind::Integer)
    }

    /// A floating-point number.
    pub const fn double(name: &'static str) -> Arg {
        Arg::new(name, ArgKind::Double)
    }

    /// A glob pattern.
    pub const fn pattern(name: &'static str) -> Arg {
        Arg::new(name, ArgKind::Pattern)
    }

    /// A Unix timestamp.
    pub const fn unix_time(name: &'static str) -> Arg {
        Arg::new(name, ArgKind::UnixTime)
    }

    /// A keyword without a value.
    pub(crate) const fn pure_token(name: &'static str, token: &'static str) -> Arg {
        Arg::new(name, ArgKind::PureToken).token(token)
    }

    /// One of `args`.
    pub(crate) const fn oneof(name: &'static str, args: &'static [Arg]) -> Arg {
        Arg { args, ..Arg::new(name, ArgKind::Oneof) }
    }

    /// All of `args`.
    pub const fn block(name: &'static str, args: &'static [Arg]) -> Arg {
        Arg { args, ..Arg::new(name, ArgKind::Block) }
    }

    /// Sets the keyword that precedes the argument.
    #[must_use]
    pub const fn token(mut self, token: &'static str) -> Arg {
        self.token = token;
        self
    }

    /// Sets the version that introduced the argument.
    #[must_use]
    pub const fn since(mut self, since: &'static str) -> Arg {
        self.since = since;
        self
    }

    /// Marks the argument as optional.
    #[must_use]
    pub const fn optional(mut self) -> Arg {
        self.optional = true;
        self
    }

    /// Marks the argument as repeatable.
    #[must_use]
    pub(crate) const fn multiple(mut self) -> Arg {
        self.multiple = true;
        self
    }

    /// Whether the argument is shown by its name.
    pub(crate) const fn is_displayed(&self) -> bool {
        !matches!(self.kind, ArgKind::Oneof | ArgKind::Block)
    }

    fn render(&self, out: &mut String) {
        let once = self.render_once();
        let (open, close) = if self.optional { ("[", "]") } else { ("", "") };
        let repeat = if self.multiple { format!(" [{once} ...]") } else { String::new() };
        let token = match self.token {
            "" => "",
            _ if self.kind == ArgKind::PureToken => "",
            token => token,
        };
        let gap = if token.is_empty() { "" } else { " " };
        // Writing to a String cannot fail.
        let _ = write!(out, "{open}{token}{gap}{once}{repeat}{close}");
    }

    fn render_once(&self) -> String {
        match self.kind {
            ArgKind::PureToken => self.token.to_owned(),
            ArgKind::Block => render_all(self.args, " "),
            ArgKind::Oneof if self.optional && self.token.is_empty() => {
                render_all(self.args, " | ")
            }
            ArgKind::Oneof => format!("<{}>", render_all(self.args, " | ")),
            _ => self.name.to_owned(),
        }
    }
}

/// The syntax of `args` on one line: `key value [NX | XX] [GET]`.
pub fn syntax(args: &[Arg]) -> String {
    render_all(args, " ")
}

fn render_all(args: &[Arg], separator: &str) -> String {
    let mut out = String::new();
    for (at, arg) in args.iter().enumerate() {
        if at > 0 {
            out.push_str(separator);
        }
        arg.render(&mut out);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_renders_argument_tree_on_one_line() {
        const CHOICE: &[Arg] = &[Arg::pure_token("nx", "NX"), Arg::integer("seconds").token("EX")];
        const PAIR: &[Arg] = &[Arg::key("key", 0), Arg::string("value")];
        assert_eq!(syntax(&[Arg::oneof("c", CHOICE).optional()]), "[NX | EX seconds]");
        assert_eq!(syntax(&[Arg::oneof("c", CHOICE).token("BY")]), "BY <NX | EX seconds>");
        assert_eq!(syntax(&[Arg::block("data", PAIR).multiple()]), "key value [key value ...]");
        assert_eq!(syntax(&[Arg::string("x").optional().multiple()]), "[x [x ...]]");
        assert_eq!(syntax(&[]), "");
    }
}
