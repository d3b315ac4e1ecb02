//! Client-side caching: CLIENT TRACKING, CACHING, GETREDIR and TRACKINGINFO.

use std::sync::Arc;

use bytes::Bytes;

use kvorum_command::spec::parse::{is_keyword, parse_i64};
use kvorum_node::pubsub::redirect::Listener;
use kvorum_node::pubsub::tracking::{Tracker, TrackerOptions};
use kvorum_resp::reply::Reply;
use kvorum_resp::value::RespValue;

use super::{ErrorLine, syntax_error};
use crate::Server;
use crate::client_registry::node_of_client;
use crate::session::Session;
use crate::session::tracking::{TrackingMode, TrackingState};

#[derive(Default)]
struct TrackingOptions {
    redirect: Option<(u64, Listener)>,
    prefixes: Vec<Bytes>,
    is_broadcast: bool,
    opt_in: bool,
    opt_out: bool,
    no_loop: bool,
}

impl TrackingOptions {
    fn parse(
        server: &Server,
        mut words: &[&[u8]],
        remote: &[RespValue],
    ) -> Result<TrackingOptions, ErrorLine> {
        let mut options = TrackingOptions::default();
        while let [word, rest @ ..] = words {
            words = rest;
            match (*word, rest) {
                (word, [id, rest @ ..]) if is_keyword(word, "redirect") => {
                    if options.redirect.is_some() {
                        return Err(
                            b"ERR A client can only redirect to a single other client".to_vec()
                        );
                    }
                    let id = parse_i64(id).map_err(|error| error.line())?;
                    let find = |id| Some((id, find_listener(server, id, remote)?));
                    options.redirect = u64::try_from(id).ok().and_then(find);
                    if options.redirect.is_none() {
                        return Err(
                            b"ERR The client ID you want redirect to does not exist".to_vec()
                        );
                    }
                    words = rest;
                }
                (word, [prefix, rest @ ..]) if is_keyword(word, "prefix") => {
                    options.prefixes.push(Bytes::copy_from_slice(prefix));
                    words = rest;
                }
                (word, _) if is_keyword(word, "bcast") => options.is_broadcast = true,
                (word, _) if is_keyword(word, "optin") => options.opt_in = true,
                (word, _) if is_keyword(word, "optout") => options.opt_out = true,
                (word, _) if is_keyword(word, "noloop") => options.no_loop = true,
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }

    fn mode(&self) -> TrackingMode {
        match () {
            () if self.opt_in => TrackingMode::OptIn,
            () if self.opt_out => TrackingMode::OptOut,
            () => TrackingMode::All,
        }
    }

    /// Rejects options that conflict with each other or with the current mode.
    fn check(&self, before: Option<&TrackingState>) -> Result<(), ErrorLine> {
        let refused = |why: &str| Err(why.as_bytes().to_vec());
        if !self.is_broadcast && !self.prefixes.is_empty() {
            return refused("ERR PREFIX option requires BCAST mode to be enabled");
        }
        if before.is_some_and(|before| before.tracker.is_broadcast() != self.is_broadcast) {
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
        let (mode, before) = (self.mode(), before.map(|before| before.mode));
        if matches!(
            (mode, before),
            (TrackingMode::OptIn, Some(TrackingMode::OptOut))
                | (TrackingMode::OptOut, Some(TrackingMode::OptIn))
        ) {
            return refused(
                "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and \
                 then re-enabling it with a different mode.",
            );
        }
        Ok(())
    }
}

/// The client `id`. `remote` has the line that its node lists for it. Inside MULTI no node is asked,
/// and a client that has gone shows as a broken redirect.
fn find_listener(server: &Server, id: u64, remote: &[RespValue]) -> Option<Listener> {
    if let Some(client) = server.clients.find(id) {
        client.request_pushes();
        return Some(Listener::Local(client.replies.clone()));
    }
    let is_listed = |reply: &RespValue| matches!(reply, RespValue::Bulk(line) if !line.is_empty());
    let listener = server.node.pubsub.remote_listener(node_of_client(id));
    listener.filter(|_| remote.iter().all(is_listed))
}

/// Rejects overlapping prefixes, whose keys would be invalidated twice.
fn check_prefixes(old: &[Bytes], new: &[Bytes]) -> Result<(), ErrorLine> {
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
pub(crate) fn client_tracking(
    server: &Server,
    session: &mut Session,
    args: &[&[u8]],
    remote: &[RespValue],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let options = TrackingOptions::parse(server, &args[3..], remote)?;
    match args[2] {
        word if is_keyword(word, "on") => {
            options.check(session.tracking.as_deref())?;
            session.start_tracking(server, options)?;
        }
        word if is_keyword(word, "off") => session.stop_tracking(server),
        _ => return Err(syntax_error()),
    }
    out.ok();
    Ok(())
}

/// Runs CLIENT CACHING.
pub(crate) fn client_caching(
    session: &mut Session,
    args: &[&[u8]],
    out: &mut Reply,
) -> Result<(), ErrorLine> {
    let Some(caching) = &mut session.tracking else {
        return Err(b"ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
                     OPTOUT mode enabled"
            .to_vec());
    };
    let is_cached = match args[2] {
        word if is_keyword(word, "yes") => true,
        word if is_keyword(word, "no") => false,
        _ => return Err(syntax_error()),
    };
    match (is_cached, caching.mode) {
        (true, TrackingMode::OptOut | TrackingMode::All) => {
            return Err(
                b"ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode."
                    .to_vec(),
            );
        }
        (false, TrackingMode::OptIn | TrackingMode::All) => {
            return Err(
                b"ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode."
                    .to_vec(),
            );
        }
        _ => caching.caching_override = Some(is_cached),
    }
    out.ok();
    Ok(())
}

/// Runs CLIENT GETREDIR.
pub(crate) fn client_getredir(session: &Session, out: &mut Reply) {
    out.integer(
        session.tracking.as_ref().map_or(-1, |caching| caching.tracker.redirect_id() as i64),
    );
}

/// Runs CLIENT TRACKINGINFO.
pub(crate) fn client_trackinginfo(session: &Session, out: &mut Reply) {
    let mut flags = Vec::new();
    match &session.tracking {
        None => flags.push("off"),
        Some(caching) => {
            flags.push("on");
            let is_broadcast = caching.tracker.is_broadcast();
            let all = [
                (is_broadcast, "bcast"),
                (caching.mode == TrackingMode::OptIn, "optin"),
                (
                    caching.mode == TrackingMode::OptIn && caching.caching_override == Some(true),
                    "caching-yes",
                ),
                (caching.mode == TrackingMode::OptOut, "optout"),
                (
                    caching.mode == TrackingMode::OptOut && caching.caching_override == Some(false),
                    "caching-no",
                ),
                (caching.tracker.options.read().is_noloop, "noloop"),
                (caching.tracker.is_redirect_broken(), "broken_redirect"),
            ];
            flags.extend(all.into_iter().filter_map(|(is_so, flag)| is_so.then_some(flag)));
        }
    }
    out.map(3);
    out.bulk(b"flags");
    out.set(flags.len());
    flags.iter().for_each(|flag| out.bulk(flag.as_bytes()));
    out.bulk(b"redirect");
    client_getredir(session, out);
    out.bulk(b"prefixes");
    let prefixes = session.tracked_prefixes();
    out.array(prefixes.len());
    prefixes.iter().for_each(|prefix| out.bulk(prefix));
}

impl Session {
    fn tracked_prefixes(&self) -> Vec<Bytes> {
        let prefixes = |caching: &TrackingState| caching.tracker.options.read().prefixes.clone();
        self.tracking.as_deref().and_then(prefixes).unwrap_or_default()
    }

    fn start_tracking(
        &mut self,
        server: &Server,
        options: TrackingOptions,
    ) -> Result<(), ErrorLine> {
        let prefixes = match options.is_broadcast {
            false => None,
            true => {
                let mut all = self.tracked_prefixes();
                check_prefixes(&all, &options.prefixes)?;
                all.extend(options.prefixes.iter().cloned());
                if all.is_empty() {
                    all.push(Bytes::new());
                }
                Some(all)
            }
        };
        let mode = options.mode();
        // In RESP2 too, because the client may switch to RESP3 later.
        self.enable_pushes();
        let (redirect, user) = (options.redirect, self.login.restricted_user().cloned());
        let options = TrackerOptions { redirect, prefixes, is_noloop: options.no_loop, user };
        let tracker = match self.tracking.take() {
            Some(before) => {
                *before.tracker.options.write() = options;
                before.tracker
            }
            None => {
                let tracker = Arc::new(Tracker::new(self.replies.clone(), options));
                self.subscriptions.unconfirmed_change = Some(server.node.pubsub.track(&tracker));
                self.client.attributes.lock().tracking = Some(tracker.clone());
                tracker
            }
        };
        server.node.pubsub.announce_redirect(&tracker);
        self.tracking = Some(Box::new(TrackingState {
            tracker,
            mode,
            caching_override: None,
            is_command_tracked: false,
        }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_prefixes_are_rejected() {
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
