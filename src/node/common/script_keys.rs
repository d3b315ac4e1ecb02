//! Proves that a script touches only the keys that it declares, whatever its arguments are.

use kvorum_command::spec::ExecKind;
use kvorum_command::spec::handler::{Info, Pubsub, SessionCommand};
use kvorum_command::spec::keyspec::{KeyExtent, KeySpec};
use kvorum_command::table::lookup;
use kvorum_script::call_sites::CallSite;
use kvorum_script::source::ScriptSource;

/// Returns the script with the result of the proof.
pub(super) fn with_key_analysis(mut script: ScriptSource) -> ScriptSource {
    script.declares_all_keys =
        script.call_sites().is_some_and(|sites| sites.iter().all(has_declared_keys));
    script
}

fn has_declared_keys(site: &CallSite) -> bool {
    let Some(spec) = lookup(&site.command) else { return false };
    let are_declared = |keys: &KeySpec| {
        let KeyExtent::Range { last, step } = keys.extent else { return false };
        let last = match last {
            0.. => keys.first + last,
            _ if site.is_variadic => return false,
            _ => site.is_declared_key.len() as i32 + last,
        };
        let mut positions = (keys.first..=last).step_by(step.max(1) as usize);
        positions.all(|at| site.is_declared_key.get(at as usize) == Some(&true))
    };
    match spec.run {
        ExecKind::Slot(_) | ExecKind::PerKey { .. } => {
            !spec.can_name_database() && spec.key_specs.iter().all(are_declared)
        }
        ExecKind::Session(SessionCommand::Pubsub(Pubsub::Publish | Pubsub::SPublish))
        | ExecKind::Session(SessionCommand::Info(Info::Time)) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_is_declared_if_every_key_position_has_an_element_of_keys() {
        for (args, expected) in [
            ("'HSET', KEYS[1], unpack(ARGV)", true),
            ("'mset', KEYS[1], 1, KEYS[2], 2", true),
            ("'rpoplpush', KEYS[1], KEYS[2]", true),
            ("'blpop', KEYS[1], KEYS[2], 0", true),
            ("'publish', 'news', 1", true),
            ("'get', ARGV[1]", false),
            ("'mset', KEYS[1], 1, 'x', KEYS[2]", false),
            ("'rpoplpush', KEYS[1], unpack(ARGV)", false),
            ("'del', KEYS[1], unpack(ARGV)", false),
            ("'sort', KEYS[1], ARGV[1], ARGV[2]", false),
            ("'georadius', KEYS[1], unpack(ARGV)", false),
            ("'zunionstore', KEYS[1], ARGV[1], KEYS[2], 'x'", false),
            ("'move', KEYS[1], 1", false),
            ("'object', 'encoding', 'x'", false),
            ("'select', 1", false),
            ("'dbsize'", false),
        ] {
            let script = ScriptSource::new(format!("redis.call({args})").into()).unwrap();
            assert_eq!(with_key_analysis(script).declares_all_keys, expected, "{args}");
        }
    }
}
