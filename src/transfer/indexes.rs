//! Moves the definitions of search indexes. The indexes themselves are built where they arrive.

use std::io;

use bytes::Bytes;

use kvorum_command::spec::parse::is_keyword;
use kvorum_resp::value::RespValue;
use kvorum_search::definition::IndexDefinition;
use kvorum_search::info::create_args_of;

use super::connection::Requester;
use super::key_scan::ask_patiently;
use super::printable;
use super::report::TransferReport;
use super::target::TargetCluster;

/// The arguments of FT.CREATE, from the name of the index on.
pub(crate) type IndexArgs = Vec<Vec<u8>>;

/// The module types of Redis's indexes and dictionaries, and of Valkey's indexes.
const MODULE_TYPES: [&str; 3] = ["ft_index0", "scdtype00", "Vk-Search"];

/// The errors of a change that has already been made.
const EXISTS: &[u8] = b"Index already exists";
const UNKNOWN: &[u8] = b"Unknown Index name";

/// Whether this module data of an RDB file belongs to search.
pub(super) fn is_index_data(description: &str) -> bool {
    MODULE_TYPES.iter().any(|name| description.ends_with(name))
}

pub(crate) fn describe_index(name: &[u8]) -> String {
    format!("index \"{}\"", printable(name))
}

/// FT.CREATE with these arguments.
pub(crate) fn create_command(args: &IndexArgs) -> Vec<&[u8]> {
    [&b"FT.CREATE"[..]].into_iter().chain(args.iter().map(Vec::as_slice)).collect()
}

/// The names of a server's indexes, or its error. One without search has none.
pub(super) fn index_names(server: &mut dyn Requester) -> io::Result<Result<Vec<Vec<u8>>, String>> {
    Ok(match ask_patiently(server, &[&[b"FT._LIST"]])?.remove(0) {
        RespValue::Error(text) if text.starts_with(b"ERR unknown") => Ok(Vec::new()),
        RespValue::Error(text) => Err(printable(&text)),
        names => {
            let names = names.as_items().unwrap_or_default().iter();
            Ok(names.filter_map(RespValue::as_bytes).map(Vec::from).collect())
        }
    })
}

/// Creates the indexes of `source` that `target` lacks. Without a target, it only checks them.
pub(super) fn copy_indexes(
    source: &mut dyn Requester,
    target: Option<&TargetCluster>,
    report: &mut TransferReport,
) -> io::Result<()> {
    let names = index_names(source)?.unwrap_or_else(|why| {
        report.remark(format!("warning: search indexes, if any, were left out ({why})"));
        Vec::new()
    });
    for name in names {
        let args = match ask_patiently(source, &[&[b"FT.INFO", &name]])?.remove(0) {
            // It has been dropped meanwhile.
            RespValue::Error(text) if text.eq_ignore_ascii_case(UNKNOWN) => continue,
            RespValue::Error(text) => Err(printable(&text)),
            info => create_args_of(&info).map_err(|why| why.0),
        };
        let created = match (args, target) {
            (Ok(args), Some(target)) => create_index(target, &args)?.map(drop),
            (Ok(args), None) => {
                IndexDefinition::parse(&create_command(&args)[1..]).map(drop).map_err(|why| why.0)
            }
            (Err(why), _) => Err(why),
        };
        if let Err(why) = created {
            report.add_unsupported(format!("{}: {why}", describe_index(&name)));
        }
    }
    Ok(())
}

/// Returns whether the index is new, or why the cluster refuses it.
pub(crate) fn create_index(
    target: &TargetCluster,
    args: &IndexArgs,
) -> io::Result<Result<bool, String>> {
    Ok(match target.ask_until_answered(0, &create_command(args))? {
        RespValue::Error(text) if text == EXISTS => Ok(false),
        RespValue::Error(text) => Err(printable(&text)),
        _ => Ok(true),
    })
}

/// What to run for a replicated command that creates or drops an index. The deletions of its documents
/// are replicated apart.
pub(super) fn replayed_index_command(args: &[Bytes]) -> Option<Vec<&[u8]>> {
    let is_any = |names: &[&str]| names.iter().any(|name| is_keyword(&args[0], name));
    let rest = args[1..].iter().map(|arg| &arg[..]);
    if is_any(&["ft._createifnx", "ft.create"]) {
        return Some([&b"FT.CREATE"[..]].into_iter().chain(rest).collect());
    }
    is_any(&["ft._dropindexifx", "ft._dropifx", "ft.dropindex"])
        .then(|| [&b"FT.DROPINDEX"[..]].into_iter().chain(rest.take(1)).collect())
}

/// Whether this error of such a command says that it has already been run.
pub(crate) fn is_repeat(error: &[u8]) -> bool {
    error == EXISTS || error.eq_ignore_ascii_case(UNKNOWN)
}
