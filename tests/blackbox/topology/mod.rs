//! Membership changes, vnode migration and keyspaces.

pub(crate) mod abandon;
pub(crate) mod address_changes;
pub(crate) mod admission;
pub(crate) mod bootstrap;
pub(crate) mod keyspace_rings;
pub(crate) mod layout;
pub(crate) mod member_changes;
pub(crate) mod member_status;
pub(crate) mod migration_kills;
pub(crate) mod vnode_migration;
pub(crate) mod voters;
