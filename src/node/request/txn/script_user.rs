//! The user of a running script, whose permissions every command of the script needs.
//!
//! The client's node sends only the name. The coordinator has the same users, and an unknown name
//! may do nothing.

use std::sync::Arc;

use crate::command::acl::selector::RuleOptions;
use crate::command::acl::user::User;
use crate::command::spec::Spec;
use crate::node::access::denial_log::{DenialOrigin, DeniedAccess};

use super::TxnExecutor;

impl TxnExecutor<'_, '_> {
    /// The user `name` as this node knows it.
    pub(super) fn script_user(&self, name: &[u8]) -> Arc<User> {
        let known = self.executor.access.table().find(name).cloned();
        known.unwrap_or_else(|| Arc::new(User::new(name, RuleOptions::default())))
    }

    /// Checks a command that a script of `user` calls, and logs a denial on this node.
    ///
    /// # Errors
    /// The error for the script.
    pub(super) fn check_script_call(
        &self,
        user: &User,
        spec: &Spec,
        args: &[&[u8]],
    ) -> Result<(), Vec<u8>> {
        let Err(denial) = user.check(spec, args) else { return Ok(()) };
        let routes = &self.executor.cluster.routes;
        let address = routes.node(self.origin.unwrap_or(routes.me())).to_string();
        // Client libraries parse this line, and expect these numbers in it.
        let client_info = format!(
            "id=0 addr={address} fd=-1 name= age=0 idle=0 flags=N db=0 sub=0 psub=0 ssub=0 \
             multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 obl=0 oll=0 omem=0 tot-mem=0 cmd={} user={}",
            spec.name,
            user.name.escape_ascii()
        );
        let origin = DenialOrigin { context: "lua", address, client_info };
        let denied = DeniedAccess::request(denial, &user.name, (spec, args), origin);
        self.executor.access.record_denial(denied);
        Err(denial.line_in_script(&user.name, spec))
    }
}
