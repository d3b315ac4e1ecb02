//! ACL: shows, changes and tries out users. Changes go to the whole cluster; the file and the log
//! are this node's.

use std::collections::BTreeSet;

use kvorum_command::acl::selector::Selector;
use kvorum_command::acl::user::{DEFAULT_USER, User, is_valid_name};
use kvorum_command::spec::Spec;
use kvorum_command::spec::flags::AclCategory;
use kvorum_command::spec::handler::Acl;
use kvorum_command::spec::parse::{is_keyword, parse_i64};
use kvorum_command::table::{self, error};
use kvorum_config::acl::write_acl_file;
use kvorum_config::secret::random_hex;
use kvorum_node::access::denial_log::DenialEntry;
use kvorum_node::access::user_change::{UserChange, document_of};
use kvorum_node::common::Submitted;
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::{RuntimeHandle, block_in_place};

use super::ErrorLine;
use crate::Server;
use crate::session::Session;
use crate::session::flow_control::ExpectedReply;
use crate::user_source::{OPEN_PEER_PORT, read_users, rule_options};

const NO_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. Users are \
    stored without one; set aclfile to load or save them as text.";

/// Runs one of ACL's subcommands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    what: Acl,
    args: &[&[u8]],
    out: &mut Reply,
) {
    if let Err(line) = try_run(server, session, what, args, out) {
        out.error(line);
    }
}

fn try_run(
    server: &Server,
    session: &mut Session,
    what: Acl,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let users = server.node.access.table();
    match (what, &args[2..]) {
        (Acl::WhoAmI, _) => out.bulk(&session.login.user().name),
        (Acl::Users, _) => write_list(users.all().map(|user| &user.name), out),
        (Acl::List, _) => write_list(users.all().map(|user| user.line()), out),
        (Acl::GetUser, [name]) => match users.find(name) {
            Some(user) => write_user(user, out),
            None => out.null(),
        },
        (Acl::Cat, []) => write_list(AclCategory::ALL.iter().map(|(_, name)| name), out),
        (Acl::Cat, [name]) => write_category(name, out)?,
        (Acl::DryRun, [name, request @ ..]) => {
            let user = users.find(name).ok_or_else(|| quoting("ERR User", name, " not found"))?;
            dry_run(user, request, out)?;
        }
        (Acl::GenPass, []) => generate_password(256, out)?,
        (Acl::GenPass, [bits]) => {
            generate_password(parse_i64(bits).map_err(|why| why.line())?, out)?
        }
        (Acl::Log, [word]) if is_keyword(word, "reset") => {
            server.node.access.denials.clear();
            out.ok();
        }
        (Acl::Log, []) => write_log(server, session, 10, out),
        (Acl::Log, [count]) => {
            write_log(server, session, parse_i64(count).map_err(|why| why.line())?, out);
        }
        (Acl::SetUser, [name, rules @ ..]) => {
            if !is_valid_name(name) {
                return Err("ERR Usernames can't contain spaces or null characters".into());
            }
            let (name, rules) = (name.to_vec(), rules.iter().map(|rule| rule.to_vec()).collect());
            let options = rule_options(&session.settings);
            submit(server, session, UserChange::Set { name, rules, options })?;
        }
        (Acl::DelUser, names) if names.contains(&DEFAULT_USER) => {
            return Err("ERR The 'default' user cannot be removed".into());
        }
        (Acl::DelUser, names) => {
            let names: BTreeSet<Vec<u8>> = names.iter().map(|name| name.to_vec()).collect();
            submit(server, session, UserChange::Delete(names))?;
        }
        (Acl::Load, _) => {
            let file = block_in_place(|| read_users(&session.settings));
            let file = file.map_err(|why| format!("ERR {why}; nothing was changed"))?;
            submit(server, session, UserChange::Replace(file.ok_or(NO_FILE)?))?;
        }
        (Acl::Save, _) => {
            block_in_place(|| save(server, session))?;
            out.ok();
        }
        _ => {
            let before = "ERR unknown subcommand or wrong number of arguments for";
            return Err(quoting(before, args[1], ". Try ACL HELP."));
        }
    }
    Ok(())
}

fn quoting(before: &str, text: &[u8], after: &str) -> ErrorLine {
    [before.as_bytes(), b" '", text, b"'", after.as_bytes()].concat()
}

fn write_list(items: impl ExactSizeIterator<Item = impl AsRef<[u8]>>, out: &mut Reply) {
    out.array(items.len());
    items.for_each(|item| out.bulk(item.as_ref()));
}

/// Starts a change. The connection runs nothing else until it is answered.
fn submit(server: &Server, session: &mut Session, change: UserChange) -> Result<(), ErrorLine> {
    if !matches!(change, UserChange::Delete(_)) && server.is_peer_port_open {
        return Err(format!("ERR {OPEN_PEER_PORT}").into());
    }
    server.node.topology.change_users(change, session.protocol, &session.replies);
    session.track_pending(Submitted::Pending, ExpectedReply::Write);
    session.is_awaiting_task = true;
    Ok(())
}

fn save(server: &Server, session: &Session) -> Result<(), ErrorLine> {
    let path = session.settings.acl.file.as_ref().ok_or(NO_FILE)?;
    let _one = server.config_file_lock.lock();
    let users = server.node.access.table();
    if !users.is_current() {
        return Err("TRYAGAIN this node has not compared its users with its peers' yet".into());
    }
    let lines = users.all().flat_map(|user| user.line().into_iter().chain(*b"\n"));
    let text = String::from_utf8(lines.collect())
        .map_err(|_| "ERR a name or pattern is not UTF-8, as an ACL file must be")?;
    write_acl_file(path, &text)
        .map_err(|why| format!("ERR cannot write {}: {why}", path.display()))?;
    let saved = document_of(users.all().map(|user| &**user));
    RuntimeHandle::current().block_on(server.node.topology.record_saved_file(saved));
    Ok(())
}

fn write_user(user: &User, out: &mut Reply) {
    let write_selector = |selector: &Selector, out: &mut Reply| {
        for (name, rules) in [
            ("commands", selector.command_rules()),
            ("keys", selector.key_rules()),
            ("channels", selector.channel_rules()),
        ] {
            out.bulk(name.as_bytes());
            out.bulk(&rules.join(&b' '));
        }
    };
    out.map(6);
    out.bulk(b"flags");
    out.set(user.flags().len());
    user.flags().iter().for_each(|flag| out.bulk(flag.as_bytes()));
    out.bulk(b"passwords");
    write_list(user.credentials.hashes.iter().map(|hash| hash.text()), out);
    user.selectors().take(1).for_each(|root| write_selector(root, out));
    out.bulk(b"selectors");
    out.array(user.selectors().count() - 1);
    for selector in user.selectors().skip(1) {
        out.map(3);
        write_selector(selector, out);
    }
}

fn write_category(name: &[u8], out: &mut Reply) -> Result<(), ErrorLine> {
    let category =
        AclCategory::from_name(name).ok_or_else(|| quoting("ERR Unknown category", name, ""))?;
    let all = table::specs().iter().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands));
    let members: Vec<&Spec> = all.filter(|spec| spec.categories.has(category)).collect();
    write_list(members.iter().map(|spec| spec.name), out);
    Ok(())
}

fn dry_run(user: &User, request: &[&[u8]], out: &mut Reply) -> Result<(), ErrorLine> {
    let spec = table::lookup_spec(request)
        .map_err(|_| quoting("ERR Command", request[0], " not found"))?;
    if !spec.accepts_arg_count(request.len()) {
        error::write_arity_error(spec, out);
        return Ok(());
    }
    match user.check_named(spec, request) {
        Ok(()) => out.ok(),
        Err(denial) => out.bulk(&denial.explain(&user.name, spec, Some(request))),
    }
    Ok(())
}

fn generate_password(bits: i64, out: &mut Reply) -> Result<(), ErrorLine> {
    let bits = usize::try_from(bits).ok().filter(|bits| (1..=4_096).contains(bits)).ok_or(
        "ERR ACL GENPASS argument must be the number of bits for the output password, a positive \
         number up to 4096",
    )?;
    out.bulk(random_hex(bits.div_ceil(4)).map_err(|why| format!("ERR {why}"))?.as_bytes());
    Ok(())
}

fn write_log(server: &Server, session: &Session, count: i64, out: &mut Reply) {
    let entries = server.node.access.denials.latest(usize::try_from(count).unwrap_or(0));
    out.array(entries.len());
    for DenialEntry { id, count, created, updated, denied } in entries {
        let text = |out: &mut Reply, name: &str, text: &[u8]| {
            out.bulk(name.as_bytes());
            out.bulk(text);
        };
        let number = |out: &mut Reply, name: &str, number: u64| {
            out.bulk(name.as_bytes());
            out.integer(number as i64);
        };
        out.map(10);
        number(out, "count", count);
        text(out, "reason", denied.reason.name().as_bytes());
        text(out, "context", denied.origin.context.as_bytes());
        text(out, "object", &denied.object);
        text(out, "username", &denied.user);
        out.bulk(b"age-seconds");
        out.double(session.batch.now().0.saturating_sub(updated.0) as f64 / 1_000.0);
        text(out, "client-info", denied.origin.client_info.as_bytes());
        number(out, "entry-id", id);
        number(out, "timestamp-created", created.0);
        number(out, "timestamp-last-updated", updated.0);
    }
}
