//! The files of `kvorum setup`, as a node reads them. An end-to-end test runs them on three machines.

use std::os::unix::fs::PermissionsExt;

use kvorum_config::descriptor::server_command;
use kvorum_config::settings::Settings;
use kvorum_ring::layout::Layout;

use super::*;

fn run(dir: &Path, words: &str) -> ExitCode {
    let args = ["setup", "--dir", dir.to_str().unwrap()].into_iter().chain(words.split(' '));
    run_setup(&setup_command().get_matches_from(args))
}

fn settings_of(dir: &Path, node: &str) -> Settings {
    let file = dir.join(node).join("kvorum.toml");
    let flags = server_command().get_matches_from(["server", "--config", file.to_str().unwrap()]);
    Settings::from_command_line(&flags).unwrap()
}

#[test]
fn nodes_accept_the_settings_of_each_purpose_and_level_without_a_warning() {
    for purpose in Purpose::ALL {
        for level in ["eventual", "quorum", "LINEAR"] {
            let parent = tempfile::tempdir().unwrap();
            let dir = parent.path().join("new");
            let words = format!("--for {} --level {level} a,b:7000 fd00::3", purpose.name());
            assert_eq!(run(&dir, &words), ExitCode::SUCCESS);
            let all = ["n1", "n2", "n3"].map(|node| settings_of(&dir, node));
            assert_eq!(
                all.each_ref().map(|it| (it.node.0, it.port)),
                [(1, 6379), (2, 7000), (3, 6379)]
            );
            let password = fs::read_to_string(dir.join("password")).unwrap();
            for settings in &all {
                // The test runner has variables of its own.
                let mut warnings = settings.warnings();
                warnings.retain(|it| !it.contains("KVORUM_"));
                assert_eq!(warnings, Vec::<String>::new());
                assert_eq!(settings.requirepass.as_ref().unwrap().reveal(), password.trim());
                assert!(
                    settings.secret == all[0].secret && settings.secret != settings.requirepass
                );
                assert_eq!(
                    settings.level,
                    ConsistencyLevel::from_name(level.to_lowercase().as_bytes())
                );
                assert_eq!(settings.layout == Layout::Spread, purpose == Purpose::Sharded);
                assert!(settings.maxmemory > 0 && settings.admin_port > 0);
            }
        }
    }
}

#[test]
fn files_are_private_and_never_replaced() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("new");
    assert_eq!(run(&dir, "--for cache --tls a b c"), ExitCode::SUCCESS);
    for name in ["", "password", "ca.key", "n2", "n2/kvorum.toml", "n2/node.key"] {
        assert_eq!(fs::metadata(dir.join(name)).unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
    let password = fs::read(dir.join("password")).unwrap();
    assert_eq!(run(&dir, "--for cache d e f"), ExitCode::FAILURE);
    assert_eq!(fs::read(dir.join("password")).unwrap(), password);
}

#[test]
fn addresses_that_cannot_form_a_cluster_are_rejected_with_the_cause() {
    for (text, cause) in [
        (" , ", "at least one machine"),
        ("a A:7000", "two nodes are on"),
        ("localhost b", "kvorum dev"),
        ("0.0.0.0", "cannot reach"),
        ("a:port", "has a port that"),
        ("redis://a", "not a URL"),
        ("1=a 1=b", "have the id 1"),
        ("a\"b", "host"),
    ] {
        let why = parse_nodes(text).unwrap_err();
        assert!(why.contains(cause), "{text}: {why}");
    }
    let members = parse_nodes("7=[fd00::1]:7000@8000;zone=x b;weight=2").unwrap();
    let fields = |nth: usize| (members[nth].node.0, members[nth].peer_port, members[nth].weight);
    assert_eq!([fields(0), fields(1)], [(2, 16_379, 2), (7, 8_000, 1)]);
}
