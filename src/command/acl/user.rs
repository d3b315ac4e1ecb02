//! A user: its passwords and its selectors.

use std::fmt;

use sha2::{Digest, Sha256};
use subtle::{Choice, ConstantTimeEq};

use crate::key::sort;
use crate::spec::handler::{Kv, PersistenceCommand, SessionCommand};
use crate::spec::parse::is_keyword;
use crate::spec::{ExecKind, Spec};

use super::denial::Denial;
use super::rule_error::{RejectedRule, RuleError};
use super::selector::{RuleOptions, Selector, has_separator};

/// The user of a connection that has not logged in as another.
pub const DEFAULT_USER: &[u8] = b"default";

/// The SHA-256 of a password. `Debug` does not show it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordHash([u8; 32]);

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(…)")
    }
}

impl PasswordHash {
    /// Hashes a password.
    pub fn of(password: &[u8]) -> PasswordHash {
        PasswordHash(Sha256::digest(password).into())
    }

    fn parse(hex: &[u8]) -> Result<PasswordHash, RuleError> {
        let digit = |digit: u8| b"0123456789abcdef".iter().position(|known| *known == digit);
        let byte = |pair: &[u8]| Some((digit(pair[0])? << 4 | digit(*pair.get(1)?)?) as u8);
        let bytes: Option<Vec<u8>> = hex.chunks(2).map(byte).collect();
        bytes
            .and_then(|bytes| bytes.try_into().ok())
            .map(PasswordHash)
            .ok_or(RuleError::InvalidHash)
    }

    /// Its hexadecimal digits.
    pub fn text(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// What a user logs in with. The default accepts nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Credentials {
    /// Whether any password is accepted. There are no hashes then.
    pub is_nopass: bool,
    /// The hashes of the accepted passwords.
    pub hashes: Vec<PasswordHash>,
}

impl Credentials {
    /// Only this password.
    pub fn only(hash: PasswordHash) -> Credentials {
        Credentials { is_nopass: false, hashes: vec![hash] }
    }

    /// Whether a password is right. The time taken does not depend on how much of it is.
    pub fn accepts(&self, given: &PasswordHash) -> bool {
        let matches = self.hashes.iter().map(|hash| hash.0.ct_eq(&given.0));
        self.is_nopass || matches.fold(Choice::from(0), |any, one| any | one).into()
    }

    fn add(&mut self, hash: PasswordHash) {
        self.is_nopass = false;
        if !self.hashes.contains(&hash) {
            self.hashes.push(hash);
        }
    }

    fn remove(&mut self, hash: PasswordHash) -> Result<(), RuleError> {
        let known = self.hashes.iter().position(|known| *known == hash);
        self.hashes.remove(known.ok_or(RuleError::NoSuchPassword)?);
        Ok(())
    }
}

/// A user of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    /// The name that AUTH takes.
    pub name: Vec<u8>,
    /// Whether it may log in. Connections that have logged in go on regardless.
    pub is_enabled: bool,
    /// How the user authenticates.
    pub credentials: Credentials,
    /// Only shown: RESTORE checks every payload.
    skips_sanitizing: bool,
    root: Selector,
    selectors: Vec<Selector>,
}

/// Whether a user may have this name.
pub fn is_valid_name(name: &[u8]) -> bool {
    !has_separator(name)
}

impl User {
    /// A disabled user that may run nothing.
    pub fn new(name: &[u8], options: RuleOptions) -> User {
        let mut root = Selector::new(options);
        root.index_commands();
        User {
            name: name.to_vec(),
            is_enabled: false,
            credentials: Credentials::default(),
            skips_sanitizing: false,
            root,
            selectors: Vec::new(),
        }
    }

    /// The user `default` before any rule: it needs no password and may do everything.
    pub fn unrestricted() -> User {
        let (rules, options) = (["on", "nopass", "~*", "&*", "+@all"], RuleOptions::default());
        User::new(DEFAULT_USER, options).with_rules(&rules, options).expect("valid rules")
    }

    /// Applies rules from left to right. A selector may span several of them.
    pub fn with_rules(
        mut self,
        words: &[impl AsRef<[u8]>],
        options: RuleOptions,
    ) -> Result<User, RejectedRule> {
        for (position, text) in join_selectors(words)? {
            self.apply(&text, options).map_err(|error| RejectedRule { position, text, error })?;
        }
        self.root.index_commands();
        Ok(self)
    }

    fn apply(&mut self, rule: &[u8], options: RuleOptions) -> Result<(), RuleError> {
        match rule {
            [] => {}
            _ if is_keyword(rule, "on") => self.is_enabled = true,
            _ if is_keyword(rule, "off") => self.is_enabled = false,
            _ if is_keyword(rule, "sanitize-payload") => self.skips_sanitizing = false,
            _ if is_keyword(rule, "skip-sanitize-payload") => self.skips_sanitizing = true,
            _ if is_keyword(rule, "nopass") => {
                self.credentials = Credentials { is_nopass: true, hashes: Vec::new() };
            }
            _ if is_keyword(rule, "resetpass") => self.credentials = Credentials::default(),
            _ if is_keyword(rule, "clearselectors") => self.selectors.clear(),
            _ if is_keyword(rule, "reset") => *self = User::new(&self.name, options),
            [b'>', password @ ..] => self.credentials.add(PasswordHash::of(password)),
            [b'#', hex @ ..] => self.credentials.add(PasswordHash::parse(hex)?),
            [b'<', password @ ..] => self.credentials.remove(PasswordHash::of(password))?,
            [b'!', hex @ ..] => self.credentials.remove(PasswordHash::parse(hex)?)?,
            [b'(', rules @ .., b')'] => {
                let mut selector = Selector::new(options);
                for rule in rules.split(u8::is_ascii_whitespace).filter(|rule| !rule.is_empty()) {
                    selector.apply(rule, options)?;
                }
                selector.index_commands();
                self.selectors.push(selector);
            }
            _ => self.root.apply(rule, options)?,
        }
        Ok(())
    }

    /// The root selector, then the others.
    pub fn selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.selectors)
    }

    /// Whether it may run every request, so that none needs a check.
    pub fn is_unrestricted(&self) -> bool {
        self.selectors().any(Selector::is_unrestricted)
    }

    /// Checks a request whose arity is right. Every route that runs a command calls this.
    pub fn check(&self, spec: &Spec, args: &[&[u8]]) -> Result<(), Denial> {
        self.check_named(spec, args)?;
        let Some(denial) = unnamed_reads(spec, args) else { return Ok(()) };
        let allows = |one: &Selector| one.can_read_all_keys() && one.check(spec, args).is_ok();
        if self.selectors().any(allows) { Ok(()) } else { Err(denial) }
    }

    /// The part of [`User::check`] that ACL DRYRUN reports: the command, and the keys and channels
    /// among its arguments.
    #[inline]
    pub fn check_named(&self, spec: &Spec, args: &[&[u8]]) -> Result<(), Denial> {
        let Err(mut greatest) = self.root.check(spec, args) else { return Ok(()) };
        for selector in &self.selectors {
            let Err(denial) = selector.check(spec, args) else { return Ok(()) };
            greatest = greatest.max(denial);
        }
        Err(greatest)
    }

    /// Whether some selector may read `key`.
    pub fn can_read(&self, key: &[u8]) -> bool {
        self.selectors().any(|selector| selector.can_read(key))
    }

    /// Whether one selector allows a request, and to read every key with `prefix`; with `writes`, also
    /// to write it.
    pub fn can_access_prefix(
        &self,
        (spec, args): (&Spec, &[&[u8]]),
        prefix: &[u8],
        writes: bool,
    ) -> bool {
        self.selectors()
            .any(|it| it.can_access_prefix(prefix, writes) && it.check(spec, args).is_ok())
    }

    /// Whether some selector may read every key.
    pub fn can_read_all_keys(&self) -> bool {
        self.selectors().any(Selector::can_read_all_keys)
    }

    /// Whether a subscription may go on.
    pub fn can_listen(&self, name: &[u8], is_pattern: bool) -> bool {
        self.selectors().any(|selector| selector.allows_channel(name, is_pattern))
    }

    /// The flags that ACL GETUSER shows.
    pub fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.is_enabled { "on" } else { "off" }];
        flags.extend(self.credentials.is_nopass.then_some("nopass"));
        flags.push(if self.skips_sanitizing {
            "skip-sanitize-payload"
        } else {
            "sanitize-payload"
        });
        flags
    }

    /// Rules that build this user from a new one. Each further selector is one rule.
    pub fn rules(&self) -> Vec<Vec<u8>> {
        let mut rules: Vec<Vec<u8>> = self.flags().into_iter().map(Vec::from).collect();
        rules.extend(self.credentials.hashes.iter().map(|hash| format!("#{}", hash.text()).into()));
        rules.extend(self.root.rules());
        let in_parentheses = |one: &Selector| [b"(", &one.rules().join(&b' ')[..], b")"].concat();
        rules.extend(self.selectors.iter().map(in_parentheses));
        rules
    }

    /// Its line in ACL LIST and in an ACL file.
    pub fn line(&self) -> Vec<u8> {
        [b"user ", &self.name[..], b" ", &self.rules().join(&b' ')].concat()
    }
}

/// The denial for a request that reads keys which it does not name, if it is one.
#[inline]
fn unnamed_reads(spec: &Spec, args: &[&[u8]]) -> Option<Denial> {
    match spec.run {
        ExecKind::Session(
            SessionCommand::Monitor
            | SessionCommand::Persistence(PersistenceCommand::Sync)
            | SessionCommand::Kv(Kv::Backup(_)),
        ) => Some(Denial::AllKeys),
        _ if spec.has_derived_keys() => sort::pattern_option(args).map(Denial::SortPattern),
        _ => None,
    }
}

/// Joins the words of each selector into one rule. Returns the rules with their first positions.
fn join_selectors(words: &[impl AsRef<[u8]>]) -> Result<Vec<(usize, Vec<u8>)>, RejectedRule> {
    let (mut rules, mut position) = (Vec::new(), 0);
    while let Some(first) = words.get(position).map(AsRef::as_ref) {
        let rest = words[position..].iter().map(AsRef::as_ref);
        let count = match first.starts_with(b"(") {
            false => 1,
            true => {
                let last = rest.clone().position(|word| word.ends_with(b")"));
                let error = RuleError::UnmatchedParenthesis;
                1 + last.ok_or_else(|| RejectedRule { position, text: first.to_vec(), error })?
            }
        };
        rules.push((position, rest.take(count).collect::<Vec<_>>().join(&b' ')));
        position += count;
    }
    Ok(rules)
}
