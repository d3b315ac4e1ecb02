//! Parses and formats `--members`.

use kvorum_base::id::NodeId;
use kvorum_base::shared_sort::SharedSort;
use kvorum_ring::member::{Address, DEFAULT_REGION, Member};
use kvorum_ring::region::{ANY_REGION, Home};
use kvorum_ring::topology::MEMBERS_MAX;

use super::parse::{count, host, name, peer_port_of, port};

/// The syntax of `--members`, for errors.
const MEMBER_FORM: &str = "must be ID=HOST:PORT, with @PEERPORT, ;region=NAME, ;zone=NAME and \
    ;weight=NUMBER as optional suffixes, members separated by commas";

/// Parses a member list and sorts it by id. An entry without an id gets its position, from 1.
pub fn members(text: &str) -> Result<Vec<Member>, String> {
    let entries = text.split(',').map(str::trim);
    let mut members: Vec<Member> = entries
        .zip(1u16..)
        .map(|(entry, position)| {
            member(entry, position).map_err(|why| format!("in {entry:?}: {why}; {MEMBER_FORM}"))
        })
        .collect::<Result<_, _>>()?;
    members.shared_sort_by_key(|member| member.node);
    for (position, member) in members.iter().enumerate() {
        for other in &members[..position] {
            if other.node == member.node {
                return Err(format!("two members have the id {}", member.node.0));
            }
            if other.host == member.host && other.client_port == member.client_port {
                return Err(format!("two members are {}:{}", member.host, member.client_port));
            }
        }
    }
    if members.len() > MEMBERS_MAX {
        return Err(format!("must be at most {MEMBERS_MAX} members"));
    }
    let unnamed = members.iter().find(|member| member.region == DEFAULT_REGION);
    if let Some(unnamed) =
        unnamed.filter(|_| members.iter().any(|member| member.region != DEFAULT_REGION))
    {
        return Err(format!("{} has no ;region=NAME, although other members have", unnamed.node));
    }
    if members.iter().all(|member| member.weight == 0) {
        return Err("at least one member must have a weight above 0".to_owned());
    }
    Ok(members)
}

/// Parses one member: `4=host:6379` or `n4=…`, with optional suffixes.
///
/// # Errors
/// What is wrong with the text.
pub fn parse_member(text: &str) -> Result<Member, String> {
    if !text.contains('=') || text.starts_with('=') {
        return Err(format!("{text:?} is not a valid member: use n4=HOST:PORT"));
    }
    member(text.strip_prefix(['n', 'N']).unwrap_or(text), 1)
}

fn member(entry: &str, position: u16) -> Result<Member, String> {
    let mut parts = entry.split(';').map(str::trim);
    let address = parts.next().unwrap_or_default();
    let (id, address) = match address.split_once('=') {
        None => (position, address),
        Some((id, address)) => {
            let id =
                count(id, 1..=65_535).map_err(|why| format!("the id {}", why.startup_message))?;
            (id, address)
        }
    };
    let (address, peer_port) = match address.split_once('@') {
        None => (address, None),
        Some((address, port)) => (address, Some(port)),
    };
    let (host_text, port_text) = address.rsplit_once(':').ok_or("there is no port")?;
    let client_port = port(port_text).map_err(|why| format!("the port {why}"))?;
    let mut member = Member::new(NodeId(id), host(host_text)?, client_port);
    member.peer_port = match peer_port {
        Some(text) => port(text).map_err(|why| format!("the peer port {why}"))?,
        None => peer_port_of(client_port)?,
    };
    for option in parts {
        match option.split_once('=') {
            Some(("zone", text)) => member.zone = zone(text)?,
            Some(("region", text)) => member.region = region(text)?,
            Some(("weight", weight)) => {
                let weight = count(weight, 0..=1_000);
                member.weight =
                    weight.map_err(|why| format!("the weight {}", why.startup_message))?;
            }
            _ => {
                return Err(format!(
                    "{option:?} is neither zone=NAME nor weight=NUMBER nor region=NAME"
                ));
            }
        }
    }
    Ok(member)
}

/// Parses a zone name.
///
/// # Errors
/// Why the name is invalid.
pub fn zone(text: &str) -> Result<String, String> {
    name(text).map_err(|why| format!("the zone {why}"))
}

/// Parses a region name.
///
/// # Errors
/// Why the name is invalid.
pub fn region(text: &str) -> Result<String, String> {
    match text.eq_ignore_ascii_case(ANY_REGION) {
        true => Err(format!("no region can be called {ANY_REGION}")),
        // A name in another letter case would be another region, and be copied to.
        false => name(text)
            .map(|name| name.to_ascii_lowercase())
            .map_err(|why| format!("the region {why}")),
    }
}

/// Parses a home: a region name, or `any`.
///
/// # Errors
/// Why the name is invalid.
pub fn home(text: &str) -> Result<Home, String> {
    match text.eq_ignore_ascii_case(ANY_REGION) {
        true => Ok(Home::Any),
        false => region(text).map(Home::Region),
    }
}

/// Validates `--join`: the client addresses of nodes of a running cluster.
pub(super) fn join(text: &str) -> Result<String, String> {
    for address in text.split(',') {
        let (host_text, port_text) = address.rsplit_once(':').ok_or("must be HOST:PORT")?;
        host(host_text)?;
        port(port_text).map_err(|why| format!("the port {why}"))?;
    }
    Ok(text.to_owned())
}

/// A member's client address, in the syntax of `--join`.
pub fn address_text(member: &Member) -> String {
    Address { host: member.host.clone(), port: member.client_port }.to_string()
}

/// A member in the syntax of `--members`.
pub fn member_text(member: &Member) -> String {
    let Member { node, peer_port, zone, weight, .. } = member;
    let address = address_text(member);
    // Earlier releases reject the suffix.
    let region = if member.region == DEFAULT_REGION {
        String::new()
    } else {
        format!(";region={}", member.region)
    };
    format!("{}={address}@{peer_port};zone={zone};weight={weight}{region}", node.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_parse_in_all_forms() {
        let list =
            members("3=c:1@2;zone=z;weight=4, 1=10.0.0.1:6379,2=[::1]:6380;weight=0").unwrap();
        let shown: Vec<String> = list.iter().map(member_text).collect();
        assert_eq!(
            shown,
            [
                "1=10.0.0.1:6379@16379;zone=default;weight=1",
                "2=[::1]:6380@16380;zone=default;weight=0",
                "3=c:1@2;zone=z;weight=4",
            ]
        );
        assert_eq!(members(&shown.join(",")).unwrap(), list);
        let by_place = members("a:6379,b:6379").unwrap();
        assert_eq!(by_place.iter().map(|one| one.node.0).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(by_place[1].name, "n2");
    }

    #[test]
    fn invalid_members_are_rejected() {
        for (text, why) in [
            ("", "there is no port"),
            ("1=a", "there is no port"),
            ("0=a:1", "the id must be a whole number from 1"),
            ("1=a:0", "the port must be a port"),
            ("1=a:60000", "the peer port would be 60000 + 10000"),
            ("1=a:1@x", "the peer port must be a port"),
            ("1=a b:1", "must be a host name"),
            ("1=a:1;zone=", "the zone must be"),
            ("1=a:1;colour=red", "neither zone=NAME nor weight=NUMBER"),
            ("1=a:1;weight=1001", "the weight must be"),
            ("1=a:1,1=b:1", "two members have the id 1"),
            ("1=a:1,2=a:1", "two members are a:1"),
            ("1=a:1;weight=0", "at least one member"),
        ] {
            let refused = members(text).unwrap_err();
            assert!(refused.contains(why), "{text}: {refused}");
        }
    }
}
