//! The rules that allow or deny commands: `+get`, `-config|set`, `+select|0` and `+@read`.

use crate::spec::Spec;
use crate::spec::flags::AclCategory;
use crate::table;

use super::rule_error::RuleError;
use super::selector::has_separator;

/// Commands and categories of Redis 8 and Valkey 9 that Kvorum lacks. A rule may name them, so that
/// existing ACL files load.
const ABSENT: &str = "@array @cms @cuckoo @tdigest @timeseries @topk bf.loadchunk bf.scandump \
    arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset \
    arnext arop arring arscan arseek arset client|capa client|import-source clusterscan \
    cluster|addslots cluster|addslotsrange cluster|bumpepoch cluster|cancelslotmigrations \
    cluster|count-failure-reports cluster|delslots cluster|delslotsrange cluster|failover \
    cluster|flushslot cluster|flushslots cluster|forget cluster|getslotmigrations cluster|meet \
    cluster|migrateslots cluster|migration cluster|replicate cluster|reset cluster|saveconfig \
    cluster|set-config-epoch cluster|setslot cluster|slot-stats cluster|syncslots commandlog \
    commandlog|get commandlog|help commandlog|len commandlog|reset debug failover hotkeys \
    hotkeys|get hotkeys|help hotkeys|reset hotkeys|start hotkeys|stop increx migrate module|load \
    module|loadex module|unload pfdebug pfselftest psync replicaof restore-asking script|debug \
    slaveof trimslots vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem \
    vsetattr vsim xcfgset xidmprecord xnack";

/// What a rule applies to.
#[derive(Clone, PartialEq, Eq, Debug)]
enum RuleTarget {
    /// A command with its subcommands, or one subcommand, by its spec's name.
    Command(&'static str),
    /// A command without subcommands, if its first argument is this one.
    FirstArg(&'static str, Vec<u8>),
    Category(AclCategory),
    /// Nothing that Kvorum has.
    Absent,
}

/// One rule about commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct CommandRule {
    pub(super) allows: bool,
    /// The text after the sign, in lower case.
    name: Vec<u8>,
    target: RuleTarget,
}

impl CommandRule {
    /// Parses the text after the sign. With `is_stored`, an unknown name has no effect: a later
    /// release may have written it.
    pub(super) fn parse(
        allows: bool,
        name: &[u8],
        is_stored: bool,
    ) -> Result<CommandRule, RuleError> {
        let name = name.to_ascii_lowercase();
        let is_absent = |name: &[u8]| ABSENT.split(' ').any(|absent| absent.as_bytes() == name);
        let target = match parse_target(allows, &name) {
            Err(RuleError::UnknownName) if is_stored || is_absent(&name) => RuleTarget::Absent,
            Err(RuleError::UnknownName) if allows && name.starts_with(b"debug|") => {
                RuleTarget::Absent
            }
            target => target?,
        };
        if has_separator(&name) {
            return Err(RuleError::Syntax);
        }
        Ok(CommandRule { allows, name, target })
    }

    /// Whether it decides about `spec`, which is `command` or one of its subcommands.
    pub(super) fn covers(&self, command: &Spec, spec: &Spec, first_arg: Option<&[u8]>) -> bool {
        match &self.target {
            RuleTarget::Command(name) => [command.name, spec.name].contains(name),
            RuleTarget::FirstArg(name, wanted) => {
                *name == spec.name && first_arg.is_some_and(|arg| arg.eq_ignore_ascii_case(wanted))
            }
            RuleTarget::Category(category) => {
                command.categories.has(*category) || spec.categories.has(*category)
            }
            RuleTarget::Absent => false,
        }
    }

    /// Whether `earlier` has no effect after this rule.
    pub(super) fn overrides(&self, earlier: &CommandRule) -> bool {
        matches!(earlier.name.strip_prefix(&self.name[..]), Some([] | [b'|', ..]))
    }

    /// The rule as ACL LIST shows it.
    pub(super) fn text(&self) -> Vec<u8> {
        [if self.allows { b"+" } else { b"-" }, &self.name[..]].concat()
    }
}

fn parse_target(allows: bool, name: &[u8]) -> Result<RuleTarget, RuleError> {
    if let Some(category) = name.strip_prefix(b"@") {
        return AclCategory::from_name(category)
            .map(RuleTarget::Category)
            .ok_or(RuleError::UnknownName);
    }
    if let Some(spec) = table::find(name) {
        return Ok(RuleTarget::Command(spec.name));
    }
    let bar = memchr::memrchr(b'|', name).filter(|_| allows).ok_or(RuleError::UnknownName)?;
    let spec = table::find(&name[..bar]).ok_or(RuleError::UnknownName)?;
    match &name[bar + 1..] {
        _ if spec.name.contains('|') => Err(RuleError::FirstArgOfSubcommand),
        [] => Err(RuleError::Syntax),
        _ if !spec.subcommands.is_empty() => Err(RuleError::UnknownName),
        arg => Ok(RuleTarget::FirstArg(spec.name, arg.to_vec())),
    }
}
