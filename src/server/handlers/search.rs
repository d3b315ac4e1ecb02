//! The `FT.*` commands: checks the user's rights, and passes them to the node's
//! [search service](kvorum_node::search). The error texts are those of Redis, which programs match.

use std::sync::Arc;

use kvorum_command::acl::denial::Denial;
use kvorum_command::acl::user::User;
use kvorum_command::spec::Spec;
use kvorum_command::spec::handler::Search;
use kvorum_command::spec::parse::{is_keyword, parse_i64};
use kvorum_node::Node;
use kvorum_node::access::denial_log::{DenialOrigin, DeniedAccess};
use kvorum_node::search::catalog::CatalogEntry;
use kvorum_node::search::cursors::CursorAction;
use kvorum_node::search::query::QuerySource;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_search::definition::IndexDefinition;

use super::{ErrorLine, syntax_error};
use crate::Server;
use crate::session::Session;

/// One of these commands, apart from its connection.
struct SearchCall {
    node: Arc<Node>,
    what: Search,
    spec: &'static Spec,
    args: Vec<Vec<u8>>,
    /// Only database 0 has indexes.
    has_indexes: bool,
    source: QuerySource,
    /// The user and its connection, unless it may do everything.
    restricted: Option<(Arc<User>, DenialOrigin)>,
}

/// Runs one of this module's commands.
pub(crate) fn run(
    server: &Server,
    session: &mut Session,
    (what, spec): (Search, &'static Spec),
    args: &[&[u8]],
) {
    let call = SearchCall {
        node: server.node.clone(),
        what,
        spec,
        args: args.iter().map(|arg| arg.to_vec()).collect(),
        has_indexes: session.database == Database::FIRST,
        source: if session.readonly { QuerySource::OwnReplicas } else { QuerySource::Coordinators },
        restricted: session
            .login
            .restricted_user()
            .map(|it| (it.clone(), session.denial_origin(false))),
    };
    let mut out = Reply::new(session.protocol);
    session.reply_from_task(async move {
        if let Err(line) = call.answer(&mut out).await {
            out.bytes.clear();
            out.error(line);
        }
        out
    });
}

impl SearchCall {
    async fn answer(self, out: &mut Reply) -> Result<(), ErrorLine> {
        let search = &self.node.search;
        match self.what {
            Search::Create => self.create().await.map(|()| out.ok()),
            Search::DropIndex => self.drop_index().await.map(|()| out.ok()),
            Search::CursorRead | Search::CursorDel => self.use_cursor(out).await,
            Search::List => {
                let all = if self.has_indexes { search.list().await? } else { Vec::new() };
                out.set(all.len());
                all.iter().for_each(|name| out.bulk(name));
                Ok(())
            }
            Search::Aggregate | Search::Info | Search::Search | Search::TagVals => {
                let entry = self.find(&self.args[1], false).await?;
                Ok(search.query(&entry, (self.args, self.source), out).await?)
            }
        }
    }

    fn words(&self) -> Vec<&[u8]> {
        self.args.iter().map(Vec::as_slice).collect()
    }

    async fn create(&self) -> Result<(), ErrorLine> {
        if !self.has_indexes {
            return Err("Cannot create index on db != 0".into());
        }
        let words = self.words();
        self.check_rights(&IndexDefinition::parse(&words[1..]).map_err(|why| why.0)?, true)?;
        match self.node.search.create(&words[1..]).await? {
            true => Ok(()),
            false => Err("Index already exists".into()),
        }
    }

    async fn drop_index(&self) -> Result<(), ErrorLine> {
        let deletes = match &self.args[2..] {
            [] => false,
            [word] if is_keyword(word, "dd") => true,
            // redis-py sends an empty word.
            [word] if word.is_empty() || is_keyword(word, "keepdocs") => false,
            _ => return Err(syntax_error()),
        };
        let (search, name) = (&self.node.search, &self.args[1]);
        // Keys are deleted only by the current definition.
        if deletes && self.has_indexes {
            search.list().await?;
        }
        let entry = self.find(name, true).await?;
        if deletes && entry.definition.as_ref().is_ok_and(|it| it.excludes_earlier_keys) {
            let why = b"ERR DD would also delete what SKIPINITIALSCAN excludes, nothing was done";
            return Err(why.into());
        }
        let is_removed = match deletes {
            true => search.remove_with_documents(name, &entry).await?,
            false => search.remove(name).await?,
        };
        if is_removed { Ok(()) } else { Err(self.no_index(name)) }
    }

    async fn use_cursor(&self, out: &mut Reply) -> Result<(), ErrorLine> {
        let action = match &self.args[4..] {
            [] if self.what == Search::CursorDel => CursorAction::Delete,
            [] => CursorAction::Read(None),
            [word, count] if is_keyword(word, "count") => {
                let count = parse_i64(count).ok().and_then(|count| usize::try_from(count).ok());
                CursorAction::Read(Some(count.ok_or("Bad value for COUNT")?).filter(|&it| it > 0))
            }
            _ => return Err(syntax_error()),
        };
        let (name, id) = (&self.args[2], parse_i64(&self.args[3]).map_err(|_| "Bad cursor ID")?);
        self.find(name, false).await?;
        Ok(self.node.search.use_cursor((name, id as u64), action, out).await?)
    }

    /// The index `name`, if the user may read all of its keys, or write them.
    async fn find(&self, name: &[u8], writes: bool) -> Result<Arc<CatalogEntry>, ErrorLine> {
        let entry = if self.has_indexes { self.node.search.find(name).await? } else { None };
        let entry = entry.ok_or_else(|| self.no_index(name))?;
        entry
            .definition
            .as_ref()
            .map_or(Ok(()), |it| self.check_rights(it, writes))
            .map(|()| entry.clone())
    }

    fn no_index(&self, name: &[u8]) -> ErrorLine {
        match self.what {
            Search::Search | Search::Aggregate => [name, b": no such index"].concat(),
            Search::Info => "Unknown index name".into(),
            Search::CursorRead => "Cursor not found".into(),
            Search::CursorDel => "Cursor does not exist".into(),
            Search::Create | Search::DropIndex | Search::List | Search::TagVals => {
                "Unknown Index name".into()
            }
        }
    }

    fn check_rights(&self, definition: &IndexDefinition, writes: bool) -> Result<(), ErrorLine> {
        let Some((user, origin)) = &self.restricted else { return Ok(()) };
        let (spec, words) = (self.spec, self.words());
        let is_denied = |prefix: &&Vec<u8>| !user.can_access_prefix((spec, &words), prefix, writes);
        let Some(prefix) = definition.prefixes().iter().find(is_denied) else { return Ok(()) };
        let (denial, pattern) = (Denial::Key(0), [prefix, &b"*"[..]].concat());
        let denied = DeniedAccess::request(denial, &user.name, (spec, &[&pattern]), origin.clone());
        self.node.access.record_denial(denied);
        Err(denial.line(&user.name, spec))
    }
}
