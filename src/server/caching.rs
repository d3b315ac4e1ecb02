//! CLIENT TRACKING and its kin: a client that keeps what it has read, and wants to hear when that changes.

use std::sync::Arc;

use bytes::Bytes;

use crate::command::row::flags::Flag;
use crate::command::row::number::{integer, is};
use crate::command::row::spec::{Run, Spec};
use crate::node::channels::tracking::Tracker;
use crate::resp::reply::{Protocol, Reply};

use super::Server;
use super::client::{Refused, syntax};
use super::session::Session;

/// Which of the keys that are read a client keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Choice {
    All,
    /// Only those behind CACHING YES.
    In,
    /// All but those behind CACHING NO.
    Out,
}

/// What a connection has asked for.
#[derive(Debug)]
pub(super) struct Caching {
    tracker: Arc<Tracker>,
    choice: Choice,
    /// The number of the connection that is told instead; 0: none.
    redirect: u64,
    /// What CLIENT CACHING has said of the next command.
    said: Option<bool>,
}

#[derive(Default)]
struct Wish {
    redirect: u64,
    prefixes: Vec<Bytes>,
    is_broadcast: bool,
    opt_in: bool,
    opt_out: bool,
    no_loop: bool,
}

impl Wish {
    fn parse(server: &Server, mut words: &[&[u8]]) -> Result<Wish, Refused> {
        let mut wish = Wish::default();
        while let [word, rest @ ..] = words {
            words = rest;
            match (*word, rest) {
                (word, [id, rest @ ..]) if is(word, "redirect") => {
                    if wish.redirect > 0 {
                        return Err(
                            b"ERR A client can only redirect to a single other client".to_vec()
                        );
                    }
                    let id = integer(id).map_err(|fault| fault.line())?;
                    wish.redirect = u64::try_from(id).unwrap_or_default();
                    let is_there = server.clients.find(wish.redirect).is_some();
                    if !is_there {
                        return Err(
                            b"ERR The client ID you want redirect to does not exist".to_vec()
                        );
                    }
                    words = rest;
                }
                (word, [prefix, rest @ ..]) if is(word, "prefix") => {
                    wish.prefixes.push(Bytes::copy_from_slice(prefix));
                    words = rest;
                }
                (word, _) if is(word, "bcast") => wish.is_broadcast = true,
                (word, _) if is(word, "optin") => wish.opt_in = true,
                (word, _) if is(word, "optout") => wish.opt_out = true,
                (word, _) if is(word, "noloop") => wish.no_loop = true,
                _ => return Err(syntax()),
            }
        }
        Ok(wish)
    }

    fn choice(&self) -> Choice {
        match () {
            () if self.opt_in => Choice::In,
            () if self.opt_out => Choice::Out,
            () => Choice::All,
        }
    }

    /// What does not go together, with itself or with what was asked for before.
    fn check(&self, before: Option<&Caching>) -> Result<(), Refused> {
        let refused = |why: &str| Err(why.as_bytes().to_vec());
        if !self.is_broadcast && !self.prefixes.is_empty() {
            return refused("ERR PREFIX option requires BCAST mode to be enabled");
        }
        if before.is_some_and(|before| before.tracker.prefixes.is_some() != self.is_broadcast) {
            return refused(
                "ERR You can't switch BCAST mode on/off before disabling tracking for this client, \
                 and then re-enabling it with a different mode.",
            );
        }
        if self.is_broadcast && (self.opt_in || self.opt_out) {
            return refused("ERR OPTIN and OPTOUT are not compatible with BCAST");
        }
        if self.opt_in && self.opt_out {
            return refused("ERR You can't specify both OPTIN mode and OPTOUT mode");
        }
        let (choice, before) = (self.choice(), before.map(|before| before.choice));
        if matches!(
            (choice, before),
            (Choice::In, Some(Choice::Out)) | (Choice::Out, Some(Choice::In))
        ) {
            return refused(
                "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and \
                 then re-enabling it with a different mode.",
            );
        }
        Ok(())
    }
}

/// Refuses prefixes one of which begins with another: such keys would be told of twice.
fn check_prefixes(old: &[Bytes], new: &[Bytes]) -> Result<(), Refused> {
    let overlap = |one: &[u8], other: &[u8]| one.starts_with(other) || other.starts_with(one);
    let refused = |one: &[u8], other: &[u8], end: &[u8]| {
        Err([
            b"ERR Prefix '",
            one,
            b"' overlaps with ",
            end,
            b" '",
            other,
            b"'. Prefixes for a single client must not overlap.",
        ]
        .concat())
    };
    for (at, prefix) in new.iter().enumerate() {
        if let Some(other) = old.iter().find(|other| overlap(prefix, other)) {
            return refused(prefix, other, b"an existing prefix");
        }
        if let Some(other) = new[at + 1..].iter().find(|other| overlap(prefix, other)) {
            return refused(prefix, other, b"another provided prefix");
        }
    }
    Ok(())
}

/// Runs CLIENT TRACKING.
pub(super) fn track(
    server: &Server,
    session: &mut Session,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), Refused> {
    let wish = Wish::parse(server, &args[3..])?;
    match args[2] {
        word if is(word, "on") => {
            wish.check(session.caching.as_deref())?;
            session.begin_caching(server, wish)?;
        }
        word if is(word, "off") => session.stop_caching(server),
        _ => return Err(syntax()),
    }
    out.ok();
    Ok(())
}

/// Runs CLIENT CACHING.
pub(super) fn choose(
    session: &mut Session,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), Refused> {
    let Some(caching) = &mut session.caching else {
        return Err(b"ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
                     OPTOUT mode enabled"
            .to_vec());
    };
    let keeps = match args[2] {
        word if is(word, "yes") => true,
        word if is(word, "no") => false,
        _ => return Err(syntax()),
    };
    match (keeps, caching.choice) {
        (true, Choice::Out | Choice::All) => {
            return Err(
                b"ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode."
                    .to_vec(),
            );
        }
        (false, Choice::In | Choice::All) => {
            return Err(
                b"ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode."
                    .to_vec(),
            );
        }
        _ => caching.said = Some(keeps),
    }
    out.ok();
    Ok(())
}

/// Runs CLIENT GETREDIR.
pub(super) fn redirect(session: &Session, out: &mut Reply) {
    out.integer(session.caching.as_ref().map_or(-1, |caching| caching.redirect as i64));
}

/// Runs CLIENT TRACKINGINFO.
pub(super) fn info(session: &Session, out: &mut Reply) {
    let mut flags = Vec::new();
    match &session.caching {
        None => flags.push("off"),
        Some(caching) => {
            flags.push("on");
            let is_broadcast = caching.tracker.prefixes.is_some();
            let all = [
                (is_broadcast, "bcast"),
                (caching.choice == Choice::In, "optin"),
                (caching.choice == Choice::In && caching.said == Some(true), "caching-yes"),
                (caching.choice == Choice::Out, "optout"),
                (caching.choice == Choice::Out && caching.said == Some(false), "caching-no"),
                (caching.tracker.is_deaf_to_itself, "noloop"),
            ];
            flags.extend(all.into_iter().filter_map(|(is_so, flag)| is_so.then_some(flag)));
        }
    }
    out.map(3);
    out.bulk(b"flags");
    out.set(flags.len());
    flags.iter().for_each(|flag| out.bulk(flag.as_bytes()));
    out.bulk(b"redirect");
    redirect(session, out);
    out.bulk(b"prefixes");
    let prefixes: Vec<&Bytes> = session
        .caching
        .iter()
        .flat_map(|caching| caching.tracker.prefixes.iter().flatten())
        .collect();
    out.array(prefixes.len());
    prefixes.iter().for_each(|prefix| out.bulk(prefix));
}

impl Session {
    fn begin_caching(&mut self, server: &Server, wish: Wish) -> Result<(), Refused> {
        let before = self.caching.as_ref().and_then(|caching| caching.tracker.prefixes.clone());
        let prefixes = match wish.is_broadcast {
            false => None,
            true => {
                let mut all = before.unwrap_or_default();
                check_prefixes(&all, &wish.prefixes)?;
                all.extend(wish.prefixes.iter().cloned());
                if all.is_empty() {
                    all.push(Bytes::new());
                }
                Some(all)
            }
        };
        let choice = wish.choice();
        let to = match wish.redirect {
            0 => self.replies.clone(),
            id => server
                .clients
                .find(id)
                .map_or_else(|| self.replies.clone(), |other| other.replies.clone()),
        };
        let tracker = Arc::new(Tracker::new(self.replies.clone(), to, prefixes, wish.no_loop));
        if self.protocol == Protocol::Resp3 {
            self.begin_to_hear();
        }
        self.stop_caching(server);
        self.listening.untold = Some(server.node.channels.track(&tracker));
        self.client.words.lock().tracks = Some((wish.redirect, wish.is_broadcast));
        let redirect = wish.redirect;
        self.caching = Some(Box::new(Caching { tracker, choice, redirect, said: None }));
        Ok(())
    }

    /// Keeps nothing any more.
    pub(super) fn stop_caching(&mut self, server: &Server) {
        if let Some(caching) = self.caching.take() {
            server.node.channels.untrack(&caching.tracker);
            self.client.words.lock().tracks = None;
        }
    }

    /// Another command comes. What CLIENT CACHING has said is about the next one, or about a whole transaction;
    /// CLIENT's subcommands do not count.
    pub(super) fn turn_caching(&mut self) {
        if let Some(caching) = &mut self.caching
            && !self.unit.is_open()
            && !self.last.starts_with("client|")
        {
            caching.said = None;
        }
    }

    /// The same of a command of a transaction, with keys as the client calls them.
    pub(super) fn note_queued(&self, server: &Server, spec: &'static Spec, args: &[&[u8]]) {
        if let Ok(renamed) = self.renamed(server, spec, args) {
            self.note_kept(server, spec, &renamed.put(args));
        }
    }

    /// A command is about to be run, with keys as they are stored: what it reads, the client may keep.
    pub(super) fn note_kept(&self, server: &Server, spec: &Spec, args: &[&[u8]]) {
        let Some(caching) = &self.caching else { return };
        let keeps = match caching.choice {
            Choice::All => true,
            Choice::In => caching.said == Some(true),
            Choice::Out => caching.said != Some(false),
        };
        let keeps = keeps && caching.tracker.prefixes.is_none();
        if matches!(spec.run, Run::Together(_)) {
            server.node.channels.track_script(&caching.tracker, keeps);
        } else if keeps && spec.flags.has(Flag::Readonly) {
            for place in spec.keys_of(args).into_iter().flatten() {
                server.node.channels.keep(&caching.tracker, args[place]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_is_told_of_twice() {
        let all = |words: &[&'static str]| -> Vec<Bytes> {
            words.iter().map(|word| Bytes::from_static(word.as_bytes())).collect()
        };
        assert!(check_prefixes(&all(&["a", "b"]), &all(&["c", "da", "db"])).is_ok());
        for (old, new, expected) in [
            (&["a"][..], &["b", "ab"][..], "'ab' overlaps with an existing prefix 'a'"),
            (&[], &["ab", "a"], "'ab' overlaps with another provided prefix 'a'"),
        ] {
            let why = check_prefixes(&all(old), &all(new)).expect_err("they overlap");
            assert!(String::from_utf8_lossy(&why).contains(expected));
        }
    }
}
