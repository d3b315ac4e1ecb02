//! Changes of the user document. A change is a function of the version that it is applied to, so it
//! can be tried again when another node's change came first.

use std::collections::BTreeSet;

use kvorum_command::acl::selector::RuleOptions;
use kvorum_command::acl::user::{DEFAULT_USER, PasswordHash, User};
use kvorum_meta::users::{StoredUser, USERS_SIZE_MAX, UserDocument};

use super::user_table::{parse_stored, stored_default, with_password};

const DROPS_REQUIREPASS: &str = "ERR this would take away the password that requirepass gives the \
    default user; change requirepass on every node first, or turn the user off";

/// One change of the users.
#[derive(Clone, Debug)]
pub enum UserChange {
    /// ACL SETUSER.
    #[expect(missing_docs, reason = "the variant explains its fields")]
    Set { name: Vec<u8>, rules: Vec<Vec<u8>>, options: RuleOptions },
    /// ACL DELUSER.
    Delete(BTreeSet<Vec<u8>>),
    /// ACL LOAD.
    Replace(UserDocument),
    /// An edit of the ACL file: only the users whose lines differ are set or deleted.
    #[expect(missing_docs, reason = "the variant explains its fields")]
    Edit { before: UserDocument, after: UserDocument },
}

/// The document of the users in an ACL file.
pub fn document_of<'a>(users: impl IntoIterator<Item = &'a User>) -> UserDocument {
    let mut document = UserDocument::default();
    users.into_iter().for_each(|user| put(&mut document, &user.name, user.rules()));
    document
}

/// Whether two documents have the same names and rules.
pub(crate) fn has_same_users(one: &UserDocument, other: &UserDocument) -> bool {
    one.users().len() == other.users().len()
        && one.users().sorted().all(|(name, user)| has_rules(other, name, user))
}

fn has_rules(document: &UserDocument, name: &[u8], user: &StoredUser) -> bool {
    document.users().get(name).is_some_and(|stored| stored.rules == user.rules)
}

/// Sets and deletes the users that differ between `before` and `after`.
fn put_differences(document: &mut UserDocument, before: &UserDocument, after: &UserDocument) {
    for (name, user) in after.users().changes_since(before.users()) {
        match user {
            Some(user) if has_rules(before, &name, &user) => {}
            Some(user) => put(document, &name, user.rules.clone()),
            None => document.set(&name, None),
        }
    }
}

/// Whether an ACL file gives `default` passwords that `requirepass` would silently replace.
pub fn contradicts_password(file: &UserDocument, password: Option<PasswordHash>) -> bool {
    let User { is_enabled, credentials, .. } = stored_default(file);
    let is_left_out = |hash| !credentials.hashes.is_empty() && !credentials.hashes.contains(&hash);
    is_enabled && password.is_some_and(is_left_out)
}

fn put(document: &mut UserDocument, name: &[u8], rules: Vec<Vec<u8>>) {
    if name == DEFAULT_USER && rules == User::unrestricted().rules() {
        document.set(name, None);
        return;
    }
    let created = document.users().get(name).map_or(document.version, |user| user.created);
    document.set(name, Some(StoredUser { created, rules }.into()));
}

impl UserChange {
    /// The successor of `base`. `password` is the hash of this node's `requirepass`.
    ///
    /// # Errors
    /// The error reply.
    pub fn apply(
        &self,
        base: &UserDocument,
        password: Option<PasswordHash>,
    ) -> Result<UserDocument, Vec<u8>> {
        let mut next = base.with_version(base.version + 1);
        match self {
            UserChange::Set { name, rules, options } => {
                let user = match base.users().get(name) {
                    _ if name == DEFAULT_USER => change_default(base, rules, *options, password)?,
                    stored => stored
                        .map_or_else(|| User::new(name, *options), |one| parse_stored(name, one))
                        .with_rules(rules, *options)
                        .map_err(|rejected| rejected.line())?,
                };
                put(&mut next, name, user.rules());
            }
            UserChange::Delete(names) => names.iter().for_each(|name| next.set(name, None)),
            UserChange::Replace(file) => put_differences(&mut next, base, file),
            UserChange::Edit { before, after } => put_differences(&mut next, before, after),
        }
        if next.is_oversized() {
            let limit = USERS_SIZE_MAX >> 20;
            return Err(format!("ERR the users would exceed {limit} MiB, nothing was done").into());
        }
        Ok(next)
    }
}

/// Applies rules to `default` as the client sees it, with `requirepass`.
fn change_default(
    base: &UserDocument,
    rules: &[Vec<u8>],
    options: RuleOptions,
    password: Option<PasswordHash>,
) -> Result<User, Vec<u8>> {
    let stored = stored_default(base);
    let shown = with_password(stored.clone(), password);
    let mut user = shown.clone().with_rules(rules, options).map_err(|rejected| rejected.line())?;
    if user.credentials == shown.credentials {
        // `requirepass` stays a setting of each node.
        user.credentials = stored.credentials;
    } else if user.is_enabled && with_password(user.clone(), password) != user {
        return Err(DROPS_REQUIREPASS.into());
    }
    Ok(user)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::access::user_table::UserTable;
    use kvorum_command::acl::file::parse_users;

    fn set(
        base: &UserDocument,
        words: &str,
        password: Option<&str>,
    ) -> Result<UserDocument, String> {
        let mut words = words.split(' ').map(Vec::from);
        let (name, options) = (words.next().unwrap(), RuleOptions::default());
        let change = UserChange::Set { name, rules: words.collect(), options };
        let applied = change.apply(base, password.map(|text| PasswordHash::of(text.as_bytes())));
        applied.map_err(|line| String::from_utf8(line).unwrap())
    }

    fn file(text: &str) -> UserDocument {
        document_of(&parse_users(text.as_bytes(), RuleOptions::default()).unwrap())
    }

    fn table(document: &UserDocument, password: Option<&str>) -> UserTable {
        let password = password.map(|text| PasswordHash::of(text.as_bytes()));
        UserTable::default().successor(Arc::new(document.clone()), password, true)
    }

    fn accepted(document: &UserDocument, password: Option<&str>) -> Vec<&'static str> {
        let table = table(document, password);
        let works = |word: &&str| table.authenticate(DEFAULT_USER, word.as_bytes()).is_some();
        ["old", "new", "other"].into_iter().filter(works).collect()
    }

    #[test]
    fn requirepass_stays_local_unless_the_passwords_of_default_are_changed() {
        let restricted = set(&UserDocument::default(), "default -flushall", Some("old")).unwrap();
        assert_eq!(accepted(&restricted, Some("old")), ["old"]);
        assert_eq!(accepted(&restricted, Some("new")), ["new"]);
        assert!(table(&restricted, None).is_default_open());
    }

    #[test]
    fn password_of_default_rotates_without_a_gap() {
        let both = set(&UserDocument::default(), "default >new", Some("old")).unwrap();
        assert_eq!(accepted(&both, Some("old")), ["old", "new"]);
        for rules in ["default <old", "default resetpass >new", "default nopass"] {
            assert_eq!(set(&both, rules, Some("old")).unwrap_err(), DROPS_REQUIREPASS);
        }
        let rotated = set(&both, "default <old", Some("new")).unwrap();
        assert_eq!(accepted(&rotated, Some("new")), ["new"]);
        assert_eq!(accepted(&rotated, Some("other")), ["other"]);
        assert!(
            accepted(&set(&both, "default reset", Some("old")).unwrap(), Some("old")).is_empty()
        );
    }

    #[test]
    fn user_that_is_made_again_is_another_user() {
        let first = set(&UserDocument::default(), "app on", None).unwrap();
        let changed = set(&first, "app off", None).unwrap();
        let deleted = UserChange::Delete([b"app".to_vec()].into()).apply(&changed, None).unwrap();
        let again = set(&deleted, "app on", None).unwrap();
        let is_same = |later| table(later, None).find_same(b"app", &table(&first, None)).is_some();
        assert_eq!([&changed, &deleted, &again].map(is_same), [true, false, false]);
    }

    #[test]
    fn edit_of_the_file_leaves_users_with_unchanged_lines_alone() {
        let before = file("user deleted on\nuser removed on\nuser edited on");
        let after = file("user deleted on\nuser edited off\nuser added on");
        let base = file("user removed on\nuser edited on\nuser made on");
        let next = UserChange::Edit { before, after }.apply(&base, None).unwrap();
        assert!(has_same_users(&next, &file("user edited off\nuser made on\nuser added on")));
    }

    #[test]
    fn oversized_document_is_refused() {
        let rule = format!("app ~{}", "k".repeat(USERS_SIZE_MAX));
        assert!(set(&UserDocument::default(), &rule, None).unwrap_err().contains("exceed 2 MiB"));
    }

    #[test]
    fn starting_node_decides_only_about_an_unchanged_default() {
        let starting = |text| UserTable::default().successor(Arc::new(file(text)), None, false);
        assert!(starting("user app on nopass").authenticate(b"app", b"").is_none());
        assert!(starting("user app on nopass").is_default_open());
        assert!(!starting("user default on nopass +get").is_default_open());
    }
}
