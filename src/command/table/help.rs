//! The `HELP` subcommands, generated from the command specs in Redis's layout: an array of lines,
//! with each subcommand's syntax followed by its indented summary.

use crate::spec::Spec;
use crate::spec::docs::syntax;
use kvorum_resp::reply::Reply;

/// Writes the help of `container`.
pub fn write(container: &Spec, reply: &mut Reply) {
    let lines = lines(container);
    reply.array(lines.len());
    for line in lines {
        reply.simple(&line);
    }
}

fn lines(container: &Spec) -> Vec<String> {
    let name = container.name.to_uppercase();
    let mut lines =
        vec![format!("{name} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:")];
    if container.accepts_arg_count(1) {
        lines.push("(no subcommand)".to_owned());
        lines.push(format!("    {}.", container.docs.summary));
    }
    let is_help = |spec: &&Spec| spec.short_name() == "help";
    let others = container.subcommands.iter().filter(|spec| !is_help(spec));
    for spec in others.chain(container.subcommands.iter().filter(is_help)) {
        let usage = format!("{} {}", spec.short_name().to_uppercase(), syntax(spec.docs.args));
        lines.push(usage.trim_end().to_owned());
        lines.push(format!("    {}.", spec.docs.summary));
    }
    lines
}

#[cfg(test)]
mod tests {
    use crate::table;

    use super::*;

    #[test]
    fn help_follows_redis_layout() {
        for container in table::specs().iter().filter(|spec| !spec.subcommands.is_empty()) {
            let lines = lines(container);
            let name = container.name.to_uppercase();
            assert!(lines[0].starts_with(&format!("{name} <subcommand> ")));
            assert_eq!(lines[lines.len() - 2], "HELP");
            assert!(lines.iter().skip(2).step_by(2).all(|line| line.starts_with("    ")));
        }
    }

    #[test]
    fn config_help_shows_syntax() {
        let config = table::lookup(b"config").expect("a spec");
        let lines = lines(config);
        assert!(lines.contains(&"GET parameter [parameter ...]".to_owned()));
        assert!(lines.contains(&"RESETSTAT".to_owned()));
        assert_eq!(lines.len(), 1 + 2 * config.subcommands.len());
    }
}
