//! Client errors of keyed commands.
//!
//! Invariant: a command that fails with a [`CommandError`] has changed nothing. [`reply_or_error`]
//! is the one place where such an error becomes a reply, and it asserts that the failed command
//! wrote no reply and requested no mutation. The texts are Redis's, because clients match on them.

use kvorum_base::branch_hint::cold_path;
use kvorum_base::wire::WireWrite;
use kvorum_value::context_token::TokenError;
use kvorum_value::view::WrongType;

use super::CommandContext;

/// The error for a request whose keys are on different rings.
pub const CROSS_RING_ERROR: &str =
    "CROSSSLOT Keys in request are in keyspaces with an N or LAYOUT of their own";

/// Why a keyed command failed. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommandError<'a> {
    /// The key holds another type.
    WrongType,
    /// Invalid or incompatible options.
    Syntax,
    /// An argument or value is not a 64-bit integer in canonical form.
    NotInteger,
    /// An integer does not fit a C `int`.
    NotInt,
    /// An argument or value is not a number.
    NotFloat,
    /// HINCRBY on a field that does not hold an integer.
    FieldNotInteger,
    /// HINCRBYFLOAT on a field that does not hold a number.
    FieldNotFloat,
    /// The increment is not finite.
    InfiniteIncrement,
    /// A count is not a non-negative integer.
    NotPositive,
    /// The count of a random sample is out of range.
    OutOfRange,
    /// `i64::MIN`, which cannot be negated.
    NotNegatable,
    /// `numkeys` is not a positive integer.
    InvalidNumKeys,
    /// `numkeys` exceeds the number of remaining arguments.
    TooFewKeys,
    /// LIMIT is not a non-negative integer.
    InvalidLimit,
    /// A field TTL is negative.
    NegativeFieldTtl,
    /// A field expiry command lacks FIELDS at the expected position.
    MissingFieldsKeyword,
    /// The HEXPIRE family's error for a `numfields` that is not a positive integer.
    ExpireNumFields,
    /// The same error for the HTTL family and HPERSIST.
    TtlNumFields,
    /// The number of fields differs from `numfields`.
    FieldCountMismatch,
    /// NOVALUES on a type other than hash.
    NoValuesUnsupported,
    /// NOSCORES on a type other than sorted set.
    NoScoresUnsupported,
    /// A longitude and latitude outside the map. Holds the bits of both doubles.
    OffMap([u64; 2]),
    /// An error specific to one command family that ends with an argument of the request.
    WithArgument(&'static str, &'a [u8]),
    /// Invalid scan cursor.
    InvalidCursor,
    /// The sum overflows 64 bits.
    Overflow,
    /// DECRBY by `i64::MIN`, which cannot be negated.
    DecrementOverflow,
    /// The sum is NaN or infinite.
    NotFinite,
    /// The expiry time is out of range or, for SET and related commands, not positive. Holds the
    /// command name.
    ExpireTime(&'static str),
    /// The string would grow beyond `VALUE_SIZE_MAX`.
    TooLong,
    /// A negative offset of SETRANGE.
    OffsetOutOfRange,
    /// The index of LSET is out of range.
    IndexOutOfRange,
    /// LPOS RANK 0.
    RankZero,
    /// The named option is negative.
    Negative(&'static str),
    /// A SORT weight is not a number.
    SortScore,
    /// SORT with a BY or GET pattern whose keys may be in other slots.
    SortCrossSlot(&'static str),
    /// The timeout is negative.
    NegativeTimeout,
    /// The key does not exist (RENAME, LSET).
    NoSuchKey,
    /// The source and the destination of COPY or MOVE are the same.
    SameKey,
    /// The database index is out of range.
    InvalidDatabase,
    /// COPY to another database, forwarded by an earlier release that has only one database.
    OtherDatabase,
    /// The keys are on different rings, so no single node coordinates them.
    CrossRing,
    /// The key is longer than this many bytes.
    KeyTooLong(usize),
    /// Wrong number of arguments. Holds the command's full name.
    Arity(&'static str),
    /// Unknown EXPIRE option.
    ExpireOption(&'a [u8]),
    /// EXPIRE NX with another condition.
    ExpireNx,
    /// EXPIRE GT with LT.
    ExpireGtLt,
    /// LCS on a key that is not a string.
    LcsType,
    /// LCS with both LEN and IDX.
    LcsOptions,
    /// LCS of strings whose table would exceed Redis's bound.
    LcsSize,
    /// ZADD with NX and XX.
    NxXx,
    /// ZADD with two of GT, LT and NX.
    GtLtNx,
    /// ZADD INCR of several members.
    IncrOnePair,
    /// The sum of positive and negative infinity.
    NotANumber,
    /// A bound of a score range is not a number.
    ScoreRange,
    /// A bound of a lexicographic range has an invalid prefix.
    LexRange,
    /// LIMIT on a range by rank.
    LimitByRank,
    /// WITHSCORES on a lexicographic range.
    ScoresByLex,
    /// A weight is not a number.
    InvalidWeight,
    /// Fewer than one input key. Holds the command name.
    NoInput(&'static str),
    /// The number of elements to pop is not a positive integer.
    InvalidPopCount,
    /// The timeout is not a number.
    InvalidTimeout,
    /// The timeout overflows the clock.
    TimeoutOutOfRange,
    /// OBJECT FREQ while access frequency is not tracked.
    NoFrequency,
    /// An error specific to one command family. Holds the whole error line.
    Custom(&'static str),
    /// The context token is not from this cluster, or is for another key.
    Token(TokenError),
}

impl From<TokenError> for CommandError<'_> {
    fn from(error: TokenError) -> Self {
        CommandError::Token(error)
    }
}

impl From<WrongType> for CommandError<'_> {
    fn from(_: WrongType) -> Self {
        CommandError::WrongType
    }
}

impl CommandError<'_> {
    /// The error line: code and text, without the leading `-`.
    pub fn line(&self) -> Vec<u8> {
        let text = match *self {
            CommandError::WrongType => {
                "WRONGTYPE Operation against a key holding the wrong kind of value"
            }
            CommandError::Syntax => "ERR syntax error",
            CommandError::NotInteger => "ERR value is not an integer or out of range",
            CommandError::NotInt => {
                "ERR value is out of range, value must between -2147483648 and 2147483647"
            }
            CommandError::NotFloat => "ERR value is not a valid float",
            CommandError::FieldNotInteger => "ERR hash value is not an integer",
            CommandError::FieldNotFloat => "ERR hash value is not a float",
            CommandError::InfiniteIncrement => "ERR value is NaN or Infinity",
            CommandError::NotPositive => "ERR value is out of range, must be positive",
            CommandError::OutOfRange => "ERR value is out of range",
            CommandError::NotNegatable => {
                "ERR value is out of range, value must between -9223372036854775807 and \
                 9223372036854775807"
            }
            CommandError::InvalidNumKeys => "ERR numkeys should be greater than 0",
            CommandError::TooFewKeys => "ERR Number of keys can't be greater than number of args",
            CommandError::InvalidLimit => "ERR LIMIT can't be negative",
            CommandError::NegativeFieldTtl => "ERR invalid expire time, must be >= 0",
            CommandError::MissingFieldsKeyword => {
                "ERR Mandatory argument FIELDS is missing or not at the right position"
            }
            CommandError::ExpireNumFields => "ERR Parameter `numFields` should be greater than 0",
            CommandError::TtlNumFields => "ERR Number of fields must be a positive integer",
            CommandError::FieldCountMismatch => {
                "ERR The `numfields` parameter must match the number of arguments"
            }
            CommandError::NoValuesUnsupported => "ERR NOVALUES option can only be used in HSCAN",
            CommandError::NoScoresUnsupported => "ERR NOSCORES option can only be used in ZSCAN",
            CommandError::OffMap(bits) => {
                let [longitude, latitude] = bits.map(f64::from_bits);
                return format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}")
                    .into_bytes();
            }
            CommandError::WithArgument(text, argument) => {
                return concat(&[text.as_bytes(), argument]);
            }
            CommandError::InvalidCursor => "ERR invalid cursor",
            CommandError::Overflow => "ERR increment or decrement would overflow",
            CommandError::DecrementOverflow => "ERR decrement would overflow",
            CommandError::NotFinite => "ERR increment would produce NaN or Infinity",
            CommandError::TooLong => "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
            CommandError::OffsetOutOfRange => "ERR offset is out of range",
            CommandError::IndexOutOfRange => "ERR index out of range",
            CommandError::RankZero => {
                "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... \
                 or use negative to start from the end of the list"
            }
            CommandError::Negative(option) => {
                return concat(&[b"ERR ", option.as_bytes(), NEGATIVE_SUFFIX]);
            }
            CommandError::SortScore => "ERR One or more scores can't be converted into double",
            CommandError::SortCrossSlot(option) => {
                return concat(&[
                    b"ERR ",
                    option.as_bytes(),
                    b" option of SORT denied in Cluster mode.",
                ]);
            }
            CommandError::KeyTooLong(max_len) => {
                return concat(&[
                    b"ERR key is longer than ",
                    max_len.to_string().as_bytes(),
                    b" bytes",
                ]);
            }
            CommandError::NegativeTimeout => "ERR timeout is negative",
            CommandError::NoSuchKey => "ERR no such key",
            CommandError::SameKey => "ERR source and destination objects are the same",
            CommandError::InvalidDatabase => "ERR DB index is out of range",
            CommandError::CrossRing => CROSS_RING_ERROR,
            CommandError::OtherDatabase => {
                "ERR Copying to another database is not allowed in cluster mode"
            }
            CommandError::ExpireNx => {
                "ERR NX and XX, GT or LT options at the same time are not compatible"
            }
            CommandError::ExpireGtLt => "ERR GT and LT options at the same time are not compatible",
            CommandError::LcsType => "ERR The specified keys must contain string values",
            CommandError::LcsOptions => {
                "ERR If you want both the length and indexes, please just use IDX."
            }
            CommandError::LcsSize => {
                "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"
            }
            CommandError::NxXx => "ERR XX and NX options at the same time are not compatible",
            CommandError::GtLtNx => {
                "ERR GT, LT, and/or NX options at the same time are not compatible"
            }
            CommandError::IncrOnePair => "ERR INCR option supports a single increment-element pair",
            CommandError::NotANumber => "ERR resulting score is not a number (NaN)",
            CommandError::ScoreRange => "ERR min or max is not a float",
            CommandError::LexRange => "ERR min or max not valid string range item",
            CommandError::LimitByRank => {
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or \
                 BYLEX"
            }
            CommandError::ScoresByLex => {
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX"
            }
            CommandError::InvalidWeight => "ERR weight value is not a float",
            CommandError::InvalidPopCount => "ERR count should be greater than 0",
            CommandError::InvalidTimeout => "ERR timeout is not a float or out of range",
            CommandError::TimeoutOutOfRange => "ERR timeout is out of range",
            CommandError::NoFrequency => {
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
                 switching between policies at runtime LRU and LFU data will take some time to adjust."
            }
            CommandError::Custom(line) => line,
            CommandError::ExpireTime(command) => {
                return concat(&[
                    b"ERR invalid expire time in '",
                    command.as_bytes(),
                    COMMAND_SUFFIX,
                ]);
            }
            CommandError::Arity(command) => {
                return concat(&[
                    b"ERR wrong number of arguments for '",
                    command.as_bytes(),
                    COMMAND_SUFFIX,
                ]);
            }
            CommandError::NoInput(command) => {
                return concat(&[
                    b"ERR at least 1 input key is needed for '",
                    command.as_bytes(),
                    COMMAND_SUFFIX,
                ]);
            }
            CommandError::Token(error) => return format!("ERR {error}").into_bytes(),
            CommandError::ExpireOption(option) => {
                return concat(&[b"ERR Unsupported option ", option]);
            }
        };
        text.as_bytes().to_vec()
    }
}

/// Suffix of errors that name a command.
const COMMAND_SUFFIX: &[u8] = b"' command";

/// Suffix of errors about negative options.
const NEGATIVE_SUFFIX: &[u8] = b" can't be negative";

fn concat(pieces: &[&[u8]]) -> Vec<u8> {
    let mut line = Vec::new();
    pieces.iter().for_each(|piece| line.put(piece));
    line
}

/// Runs the body of a command and writes the error reply if it fails.
pub(crate) fn reply_or_error<'a, 'r>(
    call: &mut CommandContext<'a, 'r>,
    body: impl FnOnce(&mut CommandContext<'a, 'r>) -> Result<(), CommandError<'a>>,
) {
    let before = (call.reply.bytes.len(), call.mutations.len());
    if let Err(error) = body(call) {
        cold_path();
        assert_eq!(
            before,
            (call.reply.bytes.len(), call.mutations.len()),
            "a failed command left a partial reply or a mutation"
        );
        call.reply.error(error.line());
    }
}

/// Maximum number of bytes quoted from a name, and from all arguments together.
pub(crate) const QUOTED_SIZE_MAX: usize = 128;

/// The error for a subcommand whose arguments are invalid in a way that its arity cannot express.
pub fn subcommand_syntax_error(args: &[&[u8]], container: &str) -> Vec<u8> {
    let what = quoted(args.get(1).copied().unwrap_or_default());
    let text = b"ERR unknown subcommand or wrong number of arguments for '";
    [&text[..], what, b"'. Try ", container.as_bytes(), b" HELP."].concat()
}

/// Why a transaction or script at its size limit is undone.
pub const TXN_TOO_LARGE: &str = "ERR the transaction has changed too much";

/// Precedes the error for which an EXEC was refused.
pub const EXEC_ABORT_PREFIX: &str = "EXECABORT Transaction discarded because of: ";

/// The part of `arg` that an error quotes. Redis prints it as a C string, up to the first zero
/// byte.
pub fn quoted(arg: &[u8]) -> &[u8] {
    let end = memchr::memchr(0, arg).unwrap_or(arg.len());
    &arg[..end.min(QUOTED_SIZE_MAX)]
}
