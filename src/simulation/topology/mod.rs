//! Membership changes, vnode migration and keyspaces.

mod abandon;
mod keyspace_rings;
mod layout;
mod member_changes;
pub(super) mod migration_kills;
mod vnode_migration;
pub(super) mod voters;
