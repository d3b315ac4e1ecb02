//! Command specs of pub/sub: subscribing, publishing and introspection.

use crate::spec::common_args::{BY_SUBCOMMAND, CONSTANT};
use crate::spec::docs::{Arg, CommandGroup};
use crate::spec::flags::{Access, Flag};
use crate::spec::handler::{Pubsub as PubsubCommand, SessionCommand};
use crate::spec::keyspec::KeySpec;
use crate::spec::{ExecKind, Spec};

use Flag::{Fast, Loading, MayReplicate, Noscript, Pubsub, Stale};

const SUBSCRIBE_FLAGS: &[Flag] = &[Pubsub, Noscript, Loading, Stale];
const PUBLISH_FLAGS: &[Flag] = &[Pubsub, Loading, Stale, Fast, MayReplicate];
const INTROSPECT_FLAGS: &[Flag] = &[Pubsub, Loading, Stale];

const PER_NAME: &str = "O(N) in the number of names";
const PER_SUBSCRIBER: &str = "O(N+M): N subscribers of the channel, M subscribed patterns in total";
const PER_CHANNEL: &str = "O(N) in the number of channels with subscribers";

const CHANNEL: Arg = Arg::string("channel");
const SHARD: Arg = Arg::string("shardchannel");
const PATTERN: Arg = Arg::pattern("pattern");
const MESSAGE: Arg = Arg::string("message");

/// Shard channel names map to slots, as keys do.
const ALL_SHARD_CHANNELS: &[KeySpec] = &[KeySpec::from(1, 1, &[Access::NotKey])];
const ONE_SHARD_CHANNEL: &[KeySpec] = &[KeySpec::at(1, &[Access::NotKey])];

const fn pubsub_spec(
    name: &'static str,
    arity: i32,
    command: PubsubCommand,
    flags: &[Flag],
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    Spec::new(name, arity, ExecKind::Session(SessionCommand::Pubsub(command)))
        .flags(flags, &[])
        .docs(CommandGroup::Pubsub, "2.0.0", complexity, summary)
}

const PUBSUB: &[Spec] = &[
    pubsub_spec(
        "pubsub|channels",
        -2,
        PubsubCommand::Channels,
        INTROSPECT_FLAGS,
        PER_CHANNEL,
        "Lists the channels that have a subscriber anywhere in the cluster",
    )
    .since("2.8.0")
    .args(&[PATTERN.optional()]),
    Spec::new("pubsub|help", 2, ExecKind::Session(SessionCommand::Help))
        .flags(&[Loading, Stale], &[])
        .docs(CommandGroup::Pubsub, "6.2.0", CONSTANT, "Lists these subcommands"),
    pubsub_spec(
        "pubsub|numpat",
        2,
        PubsubCommand::NumPat,
        INTROSPECT_FLAGS,
        CONSTANT,
        "Counts the patterns that have a subscriber anywhere in the cluster",
    )
    .since("2.8.0"),
    pubsub_spec(
        "pubsub|numsub",
        -2,
        PubsubCommand::NumSub,
        INTROSPECT_FLAGS,
        PER_NAME,
        "Counts the subscribers of each channel",
    )
    .since("2.8.0")
    .args(&[CHANNEL.optional().multiple()]),
    pubsub_spec(
        "pubsub|shardchannels",
        -2,
        PubsubCommand::ShardChannels,
        INTROSPECT_FLAGS,
        PER_CHANNEL,
        "Lists the shard channels that have a subscriber",
    )
    .since("7.0.0")
    .args(&[PATTERN.optional()]),
    pubsub_spec(
        "pubsub|shardnumsub",
        -2,
        PubsubCommand::ShardNumSub,
        INTROSPECT_FLAGS,
        PER_NAME,
        "Counts the subscribers of each shard channel",
    )
    .since("7.0.0")
    .args(&[SHARD.optional().multiple()]),
];

/// The command specs.
pub(crate) const SPECS: &[Spec] = &[
    pubsub_spec(
        "psubscribe",
        -2,
        PubsubCommand::PSubscribe,
        SUBSCRIBE_FLAGS,
        PER_NAME,
        "Subscribes to all channels whose names match the patterns",
    )
    .args(&[PATTERN.multiple()]),
    pubsub_spec(
        "publish",
        3,
        PubsubCommand::Publish,
        PUBLISH_FLAGS,
        PER_SUBSCRIBER,
        "Sends a message to a channel's subscribers on all nodes",
    )
    .args(&[CHANNEL, MESSAGE]),
    Spec::new("pubsub", -2, ExecKind::Session(SessionCommand::Container))
        .docs(
            CommandGroup::Pubsub,
            "2.8.0",
            BY_SUBCOMMAND,
            "Reports channels and subscriber counts",
        )
        .subcommands(PUBSUB),
    pubsub_spec(
        "punsubscribe",
        -1,
        PubsubCommand::PUnsubscribe,
        SUBSCRIBE_FLAGS,
        PER_NAME,
        "Unsubscribes from some or all patterns",
    )
    .args(&[PATTERN.optional().multiple()]),
    pubsub_spec(
        "spublish",
        3,
        PubsubCommand::SPublish,
        PUBLISH_FLAGS,
        "O(N) in the number of subscribers of the channel",
        "Sends a message to a shard channel's subscribers on all nodes",
    )
    .since("7.0.0")
    .keys(ONE_SHARD_CHANNEL)
    .args(&[SHARD, MESSAGE]),
    pubsub_spec(
        "ssubscribe",
        -2,
        PubsubCommand::SSubscribe,
        SUBSCRIBE_FLAGS,
        PER_NAME,
        "Subscribes to shard channels, which only SPUBLISH publishes to",
    )
    .since("7.0.0")
    .keys(ALL_SHARD_CHANNELS)
    .args(&[SHARD.multiple()]),
    pubsub_spec(
        "subscribe",
        -2,
        PubsubCommand::Subscribe,
        SUBSCRIBE_FLAGS,
        PER_NAME,
        "Subscribes to channels",
    )
    .args(&[CHANNEL.multiple()]),
    pubsub_spec(
        "sunsubscribe",
        -1,
        PubsubCommand::SUnsubscribe,
        SUBSCRIBE_FLAGS,
        PER_NAME,
        "Unsubscribes from some or all shard channels",
    )
    .since("7.0.0")
    .keys(ALL_SHARD_CHANNELS)
    .args(&[SHARD.optional().multiple()]),
    pubsub_spec(
        "unsubscribe",
        -1,
        PubsubCommand::Unsubscribe,
        SUBSCRIBE_FLAGS,
        PER_NAME,
        "Unsubscribes from some or all channels",
    )
    .args(&[CHANNEL.optional().multiple()]),
];
