//! A selector: the commands, keys and channels that one request may use together.

use std::ops::Range;

use crate::args::glob;
use crate::spec::flags::{Access, AccessFlags, Flag};
use crate::spec::handler::{Pubsub, SessionCommand};
use crate::spec::parse::is_keyword;
use crate::spec::{ExecKind, Spec};
use crate::table::{self, key_access};

use super::command_rule::CommandRule;
use super::denial::Denial;
use super::rule_error::RuleError;

/// Permission bits of a key pattern.
const READ: u8 = 1;
const WRITE: u8 = 2;

/// How rules are interpreted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RuleOptions {
    /// Whether a new selector starts with all channels (`acl-pubsub-default`).
    pub has_all_channels: bool,
    /// Whether the rules were accepted before, perhaps by a release with more commands.
    pub is_stored: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct KeyPattern {
    glob: Vec<u8>,
    permissions: u8,
}

/// One set of permissions. The default allows nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Selector {
    /// The verdict on a command that no rule covers.
    has_all_commands: bool,
    /// The last rule that covers a command decides.
    command_rules: Vec<CommandRule>,
    /// Whether each command of the table is allowed, whatever its arguments. Derived from the
    /// rules by [`Selector::index_commands`].
    allowed: Vec<bool>,
    has_all_keys: bool,
    keys: Vec<KeyPattern>,
    has_all_channels: bool,
    channels: Vec<Vec<u8>>,
}

impl Selector {
    pub(super) fn new(options: RuleOptions) -> Selector {
        Selector { has_all_channels: options.has_all_channels, ..Selector::default() }
    }

    /// Applies one rule. [`Selector::index_commands`] must follow before any check.
    pub(super) fn apply(&mut self, rule: &[u8], options: RuleOptions) -> Result<(), RuleError> {
        let is = |words: &[&str]| words.iter().any(|word| is_keyword(rule, word));
        match rule {
            _ if is(&["allkeys", "~*", "resetkeys"]) => {
                self.has_all_keys = !is(&["resetkeys"]);
                self.keys.clear();
            }
            _ if is(&["allchannels", "&*", "resetchannels"]) => {
                self.has_all_channels = !is(&["resetchannels"]);
                self.channels.clear();
            }
            _ if is(&["allcommands", "+@all", "nocommands", "-@all"]) => {
                self.has_all_commands = is(&["allcommands", "+@all"]);
                self.command_rules.clear();
            }
            // Valkey writes it into its files.
            _ if is(&["alldbs"]) => {}
            _ if is(&["resetdbs"]) => return Err(RuleError::DatabaseRights),
            [b'd' | b'D', b'b' | b'B', b'=', ..] => return Err(RuleError::DatabaseRights),
            [b'~' | b'%', ..] if self.has_all_keys => return Err(RuleError::AfterAllKeys),
            [b'~' | b'%', ..] => self.add_key_pattern(rule)?,
            [b'&', ..] if self.has_all_channels => return Err(RuleError::AfterAllChannels),
            [b'&', pattern @ ..] => {
                let pattern = parse_pattern(pattern)?;
                if !self.channels.contains(&pattern) {
                    self.channels.push(pattern);
                }
            }
            [sign @ (b'+' | b'-'), name @ ..] => {
                let rule = CommandRule::parse(*sign == b'+', name, options.is_stored)?;
                self.command_rules.retain(|earlier| !rule.overrides(earlier));
                self.command_rules.push(rule);
            }
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    /// Adds `~pattern`, `%R~pattern`, `%W~pattern` or `%RW~pattern`.
    fn add_key_pattern(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        let tilde = memchr::memchr(b'~', rule).unwrap_or(rule.len());
        let permissions = match &rule[..tilde].to_ascii_uppercase()[..] {
            b"" | b"%RW" | b"%WR" => READ | WRITE,
            b"%R" => READ,
            b"%W" => WRITE,
            _ => return Err(RuleError::Syntax),
        };
        let glob = parse_pattern(rule.get(tilde + 1..).unwrap_or_default())?;
        match self.keys.iter_mut().find(|known| known.glob == glob) {
            Some(known) => known.permissions |= permissions,
            None => self.keys.push(KeyPattern { glob, permissions }),
        }
        Ok(())
    }

    /// Evaluates the rules for every command, so that a request need not.
    pub(super) fn index_commands(&mut self) {
        self.allowed = table::specs().iter().map(|spec| self.evaluate(spec, spec, None)).collect();
    }

    fn evaluate(&self, command: &Spec, spec: &Spec, first_arg: Option<&[u8]>) -> bool {
        let last = self.command_rules.iter().rfind(|rule| rule.covers(command, spec, first_arg));
        last.map_or(self.has_all_commands, |rule| rule.allows)
    }

    /// Whether it allows every request.
    pub(super) fn is_unrestricted(&self) -> bool {
        let has_all_commands =
            self.has_all_commands && self.command_rules.iter().all(|rule| rule.allows);
        has_all_commands && self.has_all_keys && self.has_all_channels
    }

    /// Checks the command of a request, and the keys and channels that it names.
    #[inline]
    pub(super) fn check(&self, spec: &Spec, args: &[&[u8]]) -> Result<(), Denial> {
        let is_indexed = table::index_of(spec).is_some_and(|index| self.allowed[index]);
        if !is_indexed && !self.allows_command(spec, args) {
            return Err(Denial::Command);
        }
        if spec.flags.has(Flag::Pubsub) {
            let (mut positions, is_pattern) = channel_positions(spec, args.len());
            let denied = positions.find(|&at| !self.allows_channel(args[at], is_pattern));
            return denied.map_or(Ok(()), |at| Err(Denial::Channel(at)));
        }
        if self.has_all_keys {
            return Ok(());
        }
        let mut denied = None;
        let found = key_access::for_each_key(spec, args, |at, accesses| {
            if denied.is_none() && !self.allows_key(args[at], required_permissions(accesses)) {
                denied = Some(at);
            }
        });
        // A request whose keys cannot be found gets a syntax error, and runs without any key.
        denied.filter(|_| found.is_ok()).map_or(Ok(()), |at| Err(Denial::Key(at)))
    }

    fn allows_command(&self, spec: &Spec, args: &[&[u8]]) -> bool {
        let command = table::lookup(args[0]).unwrap_or(spec);
        spec.flags.has(Flag::NoAuth) || self.evaluate(command, spec, args.get(1).copied())
    }

    #[inline]
    fn allows_key(&self, key: &[u8], required: u8) -> bool {
        let allows = |pattern: &KeyPattern| {
            pattern.permissions & required == required && is_match(&pattern.glob, key)
        };
        self.has_all_keys || self.keys.iter().any(allows)
    }

    pub(super) fn can_read(&self, key: &[u8]) -> bool {
        self.allows_key(key, READ)
    }

    /// A pattern that ends with a wildcard matches every extension of what it matches.
    pub(super) fn can_access_prefix(&self, prefix: &[u8], writes: bool) -> bool {
        let required = if writes { READ | WRITE } else { READ };
        let allows = |KeyPattern { permissions, glob }: &KeyPattern| {
            let is_open = glob.ends_with(b"*") && !glob.ends_with(b"\\*") && !glob.contains(&b'[');
            permissions & required == required && is_open && is_match(glob, prefix)
        };
        self.has_all_keys || self.keys.iter().any(allows)
    }

    pub(super) fn can_read_all_keys(&self) -> bool {
        let is_all = |pattern: &KeyPattern| pattern.permissions & READ != 0 && pattern.glob == b"*";
        self.has_all_keys || self.keys.iter().any(is_all)
    }

    /// A subscription's pattern must equal an allowed one.
    pub(super) fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        let allows = |allowed: &Vec<u8>| match is_pattern {
            true => allowed == name,
            false => is_match(allowed, name),
        };
        self.has_all_channels || self.channels.iter().any(allows)
    }

    /// The rules about commands.
    pub fn command_rules(&self) -> Vec<Vec<u8>> {
        let base = if self.has_all_commands { b"+@all" } else { b"-@all" };
        [base.to_vec()]
            .into_iter()
            .chain(self.command_rules.iter().map(CommandRule::text))
            .collect()
    }

    /// The rules about keys.
    pub fn key_rules(&self) -> Vec<Vec<u8>> {
        let rule = |KeyPattern { glob, permissions }: &KeyPattern| {
            let prefix = match *permissions {
                READ => "%R~",
                WRITE => "%W~",
                // `~*` would drop the other patterns.
                _ if glob == b"*" => "%RW~",
                _ => "~",
            };
            [prefix.as_bytes(), glob].concat()
        };
        match self.has_all_keys {
            true => vec![b"~*".to_vec()],
            false => self.keys.iter().map(rule).collect(),
        }
    }

    /// The rules about channels.
    pub fn channel_rules(&self) -> Vec<Vec<u8>> {
        match self.has_all_channels {
            true => vec![b"&*".to_vec()],
            false => self.channels.iter().map(|pattern| [b"&", &pattern[..]].concat()).collect(),
        }
    }

    /// Rules that build this selector, whatever `acl-pubsub-default` says.
    pub(super) fn rules(&self) -> Vec<Vec<u8>> {
        let mut rules = self.key_rules();
        rules.extend((!self.has_all_channels).then(|| b"resetchannels".to_vec()));
        rules.extend(self.channel_rules());
        rules.extend(self.command_rules());
        rules
    }
}

/// Whether a text could not be one word of an ACL file.
pub(super) fn has_separator(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0B))
}

/// In Redis's ACL, not even `*` matches an empty name.
#[inline]
fn is_match(pattern: &[u8], name: &[u8]) -> bool {
    if name.is_empty() { pattern.is_empty() } else { glob::matches(pattern, name) }
}

fn parse_pattern(text: &[u8]) -> Result<Vec<u8>, RuleError> {
    if has_separator(text) { Err(RuleError::Syntax) } else { Ok(text.to_vec()) }
}

/// A key whose value is neither returned nor changed, as by EXISTS, needs any matching pattern.
#[inline]
fn required_permissions(accesses: AccessFlags) -> u8 {
    let writes = [Access::Update, Access::Insert, Access::Delete].map(|one| accesses.has(one));
    let read = if accesses.has(Access::Exposed) { READ } else { 0 };
    read | if writes.contains(&true) { WRITE } else { 0 }
}

/// The arguments that are channels, and whether they are patterns. Unsubscribing is always allowed.
fn channel_positions(spec: &Spec, count: usize) -> (Range<usize>, bool) {
    let ExecKind::Session(SessionCommand::Pubsub(what)) = spec.run else { return (0..0, false) };
    match what {
        Pubsub::Publish | Pubsub::SPublish => (1..2, false),
        Pubsub::Subscribe | Pubsub::SSubscribe => (1..count, false),
        Pubsub::PSubscribe => (1..count, true),
        _ => (0..0, false),
    }
}
