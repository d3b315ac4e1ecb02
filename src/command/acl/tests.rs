//! Tests of rules and checks. `scripts/compare_acl.py` compares many more with a real Redis.

use proptest::prelude::*;

use super::denial::Denial;
use super::file::parse_users;
use super::selector::RuleOptions;
use super::user::User;
use crate::spec::flags::AclCategory;
use crate::table::{self, resolve};

fn user(rules: &str) -> User {
    let (rules, options): (Vec<&str>, _) = (rules.split(' ').collect(), RuleOptions::default());
    User::new(b"app", options).with_rules(&rules, options).unwrap()
}

fn check(rules: &str, request: &str) -> Result<(), Denial> {
    let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
    user(rules).check(resolve(&args).unwrap(), &args)
}

#[test]
fn requests_are_checked_as_in_redis() {
    use Denial::{AllKeys, Channel, Command, Key, SortPattern};
    for (rules, request, expected) in [
        ("", "auth x", Ok(())),
        ("+@all -@dangerous +keys", "keys *", Ok(())),
        ("+@all -config|set", "config set a b", Err(Command)),
        ("+config -config|set", "config get a", Ok(())),
        ("+select|0", "select 0", Ok(())),
        ("+select|0", "select 1", Err(Command)),
        ("+select|0 -@fast", "select 0", Err(Command)),
        ("+@all -debug +psync -cluster|reset", "ping", Ok(())),
        ("+@all %W~a", "set a 1", Ok(())),
        ("+@all %W~a", "set a 1 get", Err(Key(1))),
        ("+@all %W~a", "exists a", Ok(())),
        ("+@all %R~a %W~b", "copy a b", Ok(())),
        ("+@all %R~a %W~b", "copy b a", Err(Key(1))),
        ("+@all ~a*", "mset a1 b a2 b b b", Err(Key(5))),
        ("(+mget ~a) (+mget ~b)", "mget a b", Err(Key(2))),
        ("+@all &a*", "subscribe ab b", Err(Channel(2))),
        ("+@all &a*", "psubscribe ab*", Err(Channel(1))),
        ("+@all &a*", "psubscribe a*", Ok(())),
        ("+@all ~a*", "sort a by a*", Err(SortPattern("BY"))),
        ("+@all ~a*", "sort a by nosort get #", Ok(())),
        ("+@all ~a* (+get %R~*)", "sort a get a*", Err(SortPattern("GET"))),
        ("+@all %R~* ~a*", "sort a store secret by store alpha", Err(Key(3))),
        ("+@all ~a*", "monitor", Err(AllKeys)),
        ("+sync %R~*", "sync", Ok(())),
        ("+@all ~a*", "kv.backup start", Err(AllKeys)),
    ] {
        assert_eq!(check(rules, request), expected, "{rules}: {request}");
    }
}

#[test]
fn no_category_for_applications_allows_an_administrative_command() {
    let all = table::specs().iter().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands));
    let admin: Vec<_> = all.filter(|spec| spec.categories.has(AclCategory::Admin)).collect();
    assert!(admin.iter().any(|spec| spec.name == "kv.cluster"));
    for spec in admin {
        assert!(spec.categories.has(AclCategory::Dangerous), "{}", spec.name);
        let for_data = [AclCategory::Read, AclCategory::Write, AclCategory::Keyspace];
        assert!(!for_data.iter().any(|one| spec.categories.has(*one)), "{}", spec.name);
    }
}

#[test]
fn file_errors_name_the_line_and_never_quote_a_rule() {
    let error = |text: &str| parse_users(text.as_bytes(), RuleOptions::default()).unwrap_err();
    assert_eq!(
        error("# a\r\n\r\nuser a on hunter2"),
        (3, "rule 2 of user 'a': Syntax error".into())
    );
    assert_eq!(error("user a\nUSER a on"), (2, "Duplicate user 'a' found".into()));
    for rule in ["db=0", "DB=0,1", "resetdbs", "(db=1 +get)"] {
        assert!(
            error(&format!("user a alldbs {rule}")).1.contains("per database are not supported"),
            "{rule}"
        );
    }
    assert!(!error("hunter2 a").1.contains("hunter2"));
}

proptest! {
    #[test]
    fn stored_rules_rebuild_the_same_user(
        rules in prop::collection::vec(
            "on|off|nopass|reset|[<>][ab]|(%R|%W|%RW)?~[a*)]{0,2}|&[a*]{0,2}|resetkeys|\
             [+-](get|select|select\\|1|config|config\\|get|@read|@all|debug)|\
             \\((\\+get|~a\\)|&a| ){0,4}\\)",
            0..12,
        ),
        has_all_channels: bool,
    ) {
        let options = RuleOptions { has_all_channels, is_stored: false };
        let apply = |user: User, rule| user.clone().with_rules(&[rule], options).unwrap_or(user);
        let built = rules.iter().fold(User::new(b"app", options), apply);
        let stored = RuleOptions { has_all_channels: false, is_stored: true };
        prop_assert_eq!(User::new(b"app", stored).with_rules(&built.rules(), stored), Ok(built));
    }
}
