//! Command specs of the connection commands: handshake, authentication and CLIENT.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT, PER_CLIENT};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{AclCategory, Flag};
use crate::spec::handler::{Client, Cluster, Connection, SessionCommand};
use crate::spec::{ExecKind, Spec};

use Flag::{Admin, AllowBusy, Blocking, Fast, Loading, NoAuth, NoMulti, Noscript, Stale};

const CONNECTION: &[AclCategory] = &[AclCategory::Connection];

const fn connection_spec(
    name: &'static str,
    arity: i32,
    command: SessionCommand,
    flags: &[Flag],
    summary: &'static str,
) -> Spec {
    Spec::new(name, arity, ExecKind::Session(command)).flags(flags, CONNECTION).docs(
        CommandGroup::Connection,
        "",
        CONSTANT,
        summary,
    )
}

/// Flags of the commands that a client may send before it has authenticated.
const HANDSHAKE_FLAGS: &[Flag] = &[Noscript, Loading, Stale, Fast, NoAuth, AllowBusy];
const CLIENT_FLAGS: &[Flag] = &[Noscript, Loading, Stale];
const ADMIN_FLAGS: &[Flag] = &[Admin, Noscript, Loading, Stale];

const ON_OFF: &[Arg] =
    &[Arg::oneof("enabled", &[Arg::pure_token("on", "ON"), Arg::pure_token("off", "OFF")])];

const CLIENT_TYPES: &[Arg] = &[
    Arg::pure_token("normal", "NORMAL"),
    Arg::pure_token("master", "MASTER").since("3.2.0"),
    Arg::pure_token("slave", "SLAVE"),
    Arg::pure_token("replica", "REPLICA").since("5.0.0"),
    Arg::pure_token("pubsub", "PUBSUB"),
];

/// The filters of CLIENT LIST and CLIENT KILL, without their `NOT-` forms.
const CLIENT_FILTERS: &[Arg] = &[
    Arg::integer("client-id").token("ID").since("2.8.12").multiple().optional(),
    Arg::oneof("client-type", CLIENT_TYPES).token("TYPE").since("2.8.12").optional(),
    Arg::string("username").token("USER").optional(),
    Arg::string("ip:port").token("ADDR").optional(),
    Arg::string("ip:port").token("LADDR").since("6.2.0").optional(),
    Arg::oneof("skipme", &[Arg::pure_token("yes", "YES"), Arg::pure_token("no", "NO")])
        .token("SKIPME")
        .optional(),
    Arg::integer("maxage").token("MAXAGE").since("7.4.0").optional(),
    Arg::integer("idle").token("IDLE").optional(),
    Arg::string("name").token("NAME").optional(),
    Arg::string("flags").token("FLAGS").optional(),
    Arg::string("lib-name").token("LIB-NAME").optional(),
    Arg::string("lib-ver").token("LIB-VER").optional(),
    Arg::integer("db").token("DB").optional(),
    Arg::string("capa").token("CAPA").optional(),
    Arg::string("ip").token("IP").optional(),
];

const CLIENT: &[Spec] = &[
    connection_spec(
        "client|caching",
        3,
        SessionCommand::Client(Client::Caching),
        CLIENT_FLAGS,
        "Sets whether the keys that the next command reads are tracked for client-side caching",
    )
    .since("6.0.0")
    .args(&[Arg::oneof("mode", &[Arg::pure_token("yes", "YES"), Arg::pure_token("no", "NO")])]),
    connection_spec(
        "client|capa",
        -3,
        SessionCommand::Client(Client::Capa),
        &[Noscript, Loading, Stale, AllowBusy],
        "Records what this connection's client can handle; no client is ever redirected",
    )
    .since("8.0.0")
    .args(&[Arg::string("capability").multiple()]),
    connection_spec(
        "client|getname",
        2,
        SessionCommand::Client(Client::GetName),
        CLIENT_FLAGS,
        "Reports this connection's name",
    )
    .since("2.6.9"),
    connection_spec(
        "client|getredir",
        2,
        SessionCommand::Client(Client::GetRedir),
        CLIENT_FLAGS,
        "Reports which client receives this connection's invalidation messages",
    )
    .since("6.0.0"),
    connection_spec(
        "client|help",
        2,
        SessionCommand::Help,
        &[Loading, Stale],
        "Lists these subcommands",
    )
    .since("5.0.0"),
    connection_spec(
        "client|id",
        2,
        SessionCommand::Client(Client::Id),
        CLIENT_FLAGS,
        "Reports this connection's ID",
    )
    .since("5.0.0"),
    connection_spec(
        "client|info",
        2,
        SessionCommand::Client(Client::Info),
        CLIENT_FLAGS,
        "Describes this connection",
    )
    .since("6.2.0")
    .tips(&["nondeterministic_output"]),
    connection_spec(
        "client|kill",
        -3,
        SessionCommand::Client(Client::Kill),
        ADMIN_FLAGS,
        "Closes the connections that match",
    )
    .since("2.4.0")
    .args(&[Arg::oneof(
        "filter",
        &[Arg::string("ip:port"), Arg::block("new-format", CLIENT_FILTERS)],
    )]),
    connection_spec(
        "client|list",
        -2,
        SessionCommand::Client(Client::List),
        ADMIN_FLAGS,
        "Describes the connections that match",
    )
    .docs(CommandGroup::Connection, "2.4.0", PER_CLIENT, "Describes the connections that match")
    .tips(&["nondeterministic_output"])
    .args(CLIENT_FILTERS),
    connection_spec(
        "client|no-evict",
        3,
        SessionCommand::Client(Client::NoEvict),
        ADMIN_FLAGS,
        "Exempts this connection from being closed when memory runs out",
    )
    .since("7.0.0")
    .args(ON_OFF),
    connection_spec(
        "client|no-touch",
        3,
        SessionCommand::Client(Client::NoTouch),
        CLIENT_FLAGS,
        "Stops this connection's commands from counting as key accesses",
    )
    .since("7.2.0")
    .args(ON_OFF),
    connection_spec(
        "client|pause",
        -3,
        SessionCommand::Client(Client::Pause),
        ADMIN_FLAGS,
        "Pauses clients for a given time: all commands, or only those that may write",
    )
    .since("3.0.0")
    .args(&[
        Arg::integer("timeout"),
        Arg::oneof("mode", &[Arg::pure_token("write", "WRITE"), Arg::pure_token("all", "ALL")])
            .since("6.2.0")
            .optional(),
    ]),
    connection_spec(
        "client|reply",
        3,
        SessionCommand::Client(Client::Reply),
        CLIENT_FLAGS,
        "Turns replies to this connection on or off",
    )
    .since("3.2.0")
    .args(&[Arg::oneof(
        "action",
        &[
            Arg::pure_token("on", "ON"),
            Arg::pure_token("off", "OFF"),
            Arg::pure_token("skip", "SKIP"),
        ],
    )]),
    connection_spec(
        "client|setinfo",
        4,
        SessionCommand::Client(Client::SetInfo),
        CLIENT_FLAGS,
        "Records the name or version of this connection's client library",
    )
    .since("7.2.0")
    .args(&[Arg::oneof(
        "attr",
        &[Arg::string("libname").token("LIB-NAME"), Arg::string("libver").token("LIB-VER")],
    )]),
    connection_spec(
        "client|setname",
        3,
        SessionCommand::Client(Client::SetName),
        CLIENT_FLAGS,
        "Names this connection",
    )
    .since("2.6.9")
    .args(&[Arg::string("connection-name")]),
    connection_spec(
        "client|tracking",
        -3,
        SessionCommand::Client(Client::Tracking),
        CLIENT_FLAGS,
        "Turns on or off the invalidation messages for keys that this client has read",
    )
    .since("6.0.0")
    .args(&[
        Arg::oneof("status", &[Arg::pure_token("on", "ON"), Arg::pure_token("off", "OFF")]),
        Arg::integer("client-id").token("REDIRECT").optional(),
        Arg::string("prefix").token("PREFIX").optional().multiple(),
        Arg::pure_token("bcast", "BCAST").optional(),
        Arg::pure_token("optin", "OPTIN").optional(),
        Arg::pure_token("optout", "OPTOUT").optional(),
        Arg::pure_token("noloop", "NOLOOP").optional(),
    ]),
    connection_spec(
        "client|trackinginfo",
        2,
        SessionCommand::Client(Client::TrackingInfo),
        CLIENT_FLAGS,
        "Reports this connection's CLIENT TRACKING settings",
    )
    .since("6.2.0"),
    connection_spec(
        "client|unblock",
        -3,
        SessionCommand::Client(Client::Unblock),
        ADMIN_FLAGS,
        "Ends the blocking command of another connection",
    )
    .since("5.0.0")
    .args(&[
        Arg::integer("client-id"),
        Arg::oneof(
            "unblock-type",
            &[Arg::pure_token("timeout", "TIMEOUT"), Arg::pure_token("error", "ERROR")],
        )
        .optional(),
    ]),
    connection_spec(
        "client|unpause",
        2,
        SessionCommand::Client(Client::Unpause),
        ADMIN_FLAGS,
        "Ends a CLIENT PAUSE early",
    )
    .since("6.2.0"),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    connection_spec(
        "auth",
        -2,
        SessionCommand::Connection(Connection::Auth),
        HANDSHAKE_FLAGS,
        "Logs this connection in with a password",
    )
    .since("1.0.0")
    .args(&[Arg::string("username").since("6.0.0").optional(), Arg::string("password")]),
    Spec::new("client", -2, ExecKind::Session(SessionCommand::Container))
        .docs(CommandGroup::Connection, "2.4.0", BY_SUBCOMMAND, "Inspects and manages connections")
        .subcommands(CLIENT),
    connection_spec(
        "echo",
        2,
        SessionCommand::Connection(Connection::Echo),
        &[Loading, Stale, Fast],
        "Replies with its argument",
    )
    .since("1.0.0")
    .args(&[Arg::string("message")]),
    connection_spec(
        "hello",
        -1,
        SessionCommand::Connection(Connection::Hello),
        HANDSHAKE_FLAGS,
        "Negotiates the protocol version; can also authenticate and name the connection",
    )
    .since("6.0.0")
    .args(&[Arg::block(
        "arguments",
        &[
            Arg::integer("protover"),
            Arg::block("auth", &[Arg::string("username"), Arg::string("password")])
                .token("AUTH")
                .optional(),
            Arg::string("clientname").token("SETNAME").optional(),
        ],
    )
    .optional()]),
    connection_spec(
        "ping",
        -1,
        SessionCommand::Connection(Connection::Ping),
        &[Fast],
        "Replies with PONG, or with its argument",
    )
    .since("1.0.0")
    .tips(&["request_policy:all_shards", "response_policy:all_succeeded"])
    .args(&[Arg::string("message").optional()]),
    connection_spec(
        "quit",
        -1,
        SessionCommand::Connection(Connection::Quit),
        HANDSHAKE_FLAGS,
        "Ends this connection after replying OK",
    )
    .since("1.0.0")
    .deprecated("7.2.0", "closing the socket"),
    connection_spec(
        "reset",
        1,
        SessionCommand::Connection(Connection::Reset),
        HANDSHAKE_FLAGS,
        "Restores the connection's initial state",
    )
    .since("6.2.0"),
    connection_spec(
        "select",
        2,
        SessionCommand::Connection(Connection::Select),
        &[Loading, Stale, Fast],
        "Selects the database for this connection's commands",
    )
    .since("1.0.0")
    .args(&[Arg::integer("index")]),
    connection_spec(
        "swapdb",
        3,
        SessionCommand::Connection(Connection::SwapDb),
        &[Fast],
        "Always fails: the swap could not be atomic across nodes that may be unreachable",
    )
    .flags(&[Fast], &[AclCategory::Keyspace, AclCategory::Write, AclCategory::Dangerous])
    .group(CommandGroup::Server)
    .since("4.0.0")
    .args(&[Arg::integer("index1"), Arg::integer("index2")]),
    connection_spec(
        "wait",
        3,
        SessionCommand::Connection(Connection::Wait),
        &[Blocking],
        "Reports how many other replicas have this connection's writes: W - 1 at once, more only \
         with regions",
    )
    .tips(&["request_policy:all_shards", "response_policy:agg_min"])
    .docs(
        CommandGroup::Generic,
        "3.0.0",
        CONSTANT,
        "Reports how many other replicas have this connection's writes: W - 1 at once, more only \
         with regions",
    )
    .args(&[Arg::integer("numreplicas"), Arg::integer("timeout")]),
    connection_spec(
        "waitaof",
        4,
        SessionCommand::Connection(Connection::WaitAof),
        &[Noscript, Blocking, NoMulti],
        "Fsyncs the write-ahead logs and reports how many replicas have all earlier writes on \
         disk, as a local and a remote count",
    )
    .tips(&["request_policy:all_shards", "response_policy:agg_min"])
    .group(CommandGroup::Generic)
    .since("7.2.0")
    .args(&[Arg::integer("numlocal"), Arg::integer("numreplicas"), Arg::integer("timeout")]),
    connection_spec(
        "asking",
        1,
        SessionCommand::Cluster(Cluster::Asking),
        &[Fast],
        "Has no effect, because no node redirects with ASK",
    )
    .since("3.0.0")
    .group(CommandGroup::Cluster),
    connection_spec(
        "readonly",
        1,
        SessionCommand::Cluster(Cluster::ReadOnly),
        &[Loading, Stale, Fast],
        "Serves this connection's reads from this node's own replica",
    )
    .since("3.0.0")
    .group(CommandGroup::Cluster),
    connection_spec(
        "readwrite",
        1,
        SessionCommand::Cluster(Cluster::ReadWrite),
        &[Loading, Stale, Fast],
        "Sends this connection's reads to the coordinator again",
    )
    .since("3.0.0")
    .group(CommandGroup::Cluster),
];
