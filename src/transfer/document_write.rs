//! Tells the JSON commands that mean the same in every module from those that may not.
//!
//! valkey-json and RedisJSON replicate a command as it came. They differ from each other, and
//! between releases, in what a path selects and in what is done there. They agree on the document
//! that a write of the root leaves, though not on its deadline, and on the deletion of the root.

use bytes::Bytes;

use kvorum_command::spec::parse::is_keyword;

/// The module that has run the commands of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum JsonModule {
    /// A write of the root keeps the key's deadline, as in Kvorum.
    #[default]
    RedisJson,
    /// A write of the root removes the key's deadline.
    ValkeyJson,
}

/// What a command of a JSON module does.
pub(super) enum DocumentWrite<'a> {
    /// It replaces the roots of these keys by these texts.
    Roots(Vec<(&'a Bytes, &'a Bytes)>),
    /// It deletes its key.
    Deletion,
    /// Its result depends on the module. That includes the commands that Kvorum lacks.
    Edit,
}

impl DocumentWrite<'_> {
    /// `None` if the command is not one of a JSON module.
    pub(super) fn of(args: &[Bytes]) -> Option<DocumentWrite<'_>> {
        let (prefix, name) = args[0].split_at_checked("json.".len())?;
        if !is_keyword(prefix, "json.") {
            return None;
        }
        let is_root = |path: &Bytes| matches!(&path[..], b"$" | b".");
        let is_condition = |word: &Bytes| is_keyword(word, "NX") || is_keyword(word, "XX");
        Some(match (&name.to_ascii_lowercase()[..], &args[1..]) {
            (b"set", [key, path, text, options @ ..])
                if is_root(path) && options.iter().all(is_condition) =>
            {
                DocumentWrite::Roots(vec![(key, text)])
            }
            (b"mset", all) if all.chunks(3).all(|one| one.len() == 3 && is_root(&one[1])) => {
                DocumentWrite::Roots(all.chunks(3).map(|one| (&one[0], &one[2])).collect())
            }
            (b"del" | b"forget", [_, path @ ..]) if path.iter().all(is_root) => {
                DocumentWrite::Deletion
            }
            _ => DocumentWrite::Edit,
        })
    }
}
