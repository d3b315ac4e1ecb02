//! The users that a node's settings name, and what a node needs before it may have any.

use std::io;
use std::sync::Arc;

use kvorum_command::acl::file::parse_users;
use kvorum_command::acl::selector::RuleOptions;
use kvorum_command::acl::user::PasswordHash;
use kvorum_config::error::SetupError;
use kvorum_config::settings::Settings;
use kvorum_meta::users::UserDocument;
use kvorum_node::Node;
use kvorum_node::access::user_change::{contradicts_password, document_of};
use kvorum_node::access::user_table::UserTable;

/// Why a node may have no users.
pub(super) const OPEN_PEER_PORT: &str = "users would protect nothing, because other machines can use \
    the peer port without a secret; give every node a secret (secret-file), or bind to 127.0.0.1";

pub(super) fn rule_options(settings: &Settings) -> RuleOptions {
    RuleOptions { has_all_channels: settings.acl.has_all_channels, is_stored: false }
}

fn password_hash(settings: &Settings) -> Option<PasswordHash> {
    settings.requirepass.as_ref().map(|password| PasswordHash::of(password.reveal().as_bytes()))
}

/// Reads the users of `aclfile` or `acl-users`, if either is set.
///
/// # Errors
/// What is wrong, and where. It quotes no rule.
pub fn read_users(settings: &Settings) -> Result<Option<UserDocument>, String> {
    let Some((text, source)) = settings.acl.read()? else { return Ok(None) };
    let users = parse_users(text.as_bytes(), rule_options(settings));
    let users = document_of(&users.map_err(|(line, why)| format!("{source}:{line}: {why}"))?);
    if contradicts_password(&users, password_hash(settings)) {
        return Err(format!(
            "{source}: the passwords of the user default do not include requirepass; add it to \
             that user, or remove requirepass"
        ));
    }
    Ok(Some(users))
}

/// The users of a node that is not a member of a cluster yet.
pub fn table_before_join(settings: &Settings, file: Option<&UserDocument>) -> UserTable {
    let document = Arc::new(file.cloned().unwrap_or_default());
    UserTable::default().successor(document, password_hash(settings), true)
}

/// Opens the audit log and puts the users in force. Call it before any client is served.
///
/// # Errors
/// A file cannot be used, or there are users although the peer port is open.
pub async fn start_access_control(
    node: &Node,
    settings: &Settings,
    file: Option<UserDocument>,
) -> io::Result<()> {
    if let Some(path) = &settings.audit_log {
        node.access.audit.open(path, settings.node).map_err(|why| {
            io::Error::other(format!("cannot open the audit log {}: {why}", path.display()))
        })?;
    }
    node.topology.load_users(file).await?;
    match node.access.table().has_users() && settings.is_peer_port_open() {
        true => Err(SetupError(OPEN_PEER_PORT.to_owned()).into()),
        false => Ok(()),
    }
}
