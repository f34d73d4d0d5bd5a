//! Decides whether metad keeps its quorum when the machines of some servers stop.

use control_api::{Liveness, MemberStatus, ServerView};
use shardmap::units::ServerId;
use std::collections::BTreeSet;
use std::net::IpAddr;
use uuid::Uuid;

/// A member of metad that has answered.
#[derive(Debug)]
pub struct Member {
    pub status: MemberStatus,
    pub addresses: Vec<IpAddr>,
}

/// What is known about the machine of a server.
#[derive(Debug)]
pub struct Server {
    address: IpAddr,
    boot_id: Uuid,
    /// The machine of a server that is not online may have rebooted since it reported its boot ID.
    is_online: bool,
    stops: bool,
}

impl Server {
    pub fn of(view: &ServerView, stopped: &[ServerId]) -> Self {
        Self {
            address: view.address.ip(),
            boot_id: view.boot_id,
            is_online: view.liveness == Liveness::Online,
            stops: stopped.contains(&view.id),
        }
    }

    /// Returns whether the boot IDs prove that the member runs on another machine.
    fn is_apart_from(&self, member: &Member) -> bool {
        let theirs = member.status.boot_id;
        self.is_online && !self.boot_id.is_nil() && !theirs.is_nil() && self.boot_id != theirs
    }
}

/// What happens to a member when the servers stop.
enum Outcome {
    Stays,
    /// It stops with the servers at these addresses.
    Stops(Vec<IpAddr>),
    Unknown,
}

fn outcome(member: &Member, servers: &[Server]) -> Outcome {
    let boot_id = member.status.boot_id;
    let stops_with = |all: &[&Server]| Outcome::Stops(all.iter().map(|s| s.address).collect());
    let same_address: Vec<_> = servers
        .iter()
        .filter(|s| member.addresses.contains(&s.address))
        .collect();
    if !same_address.is_empty() {
        // If several servers share an address, as in a development cluster, one can stop while the machine runs.
        return match same_address.iter().all(|s| s.stops) {
            true => stops_with(&same_address),
            false => Outcome::Stays,
        };
    }
    if boot_id.is_nil() {
        return Outcome::Unknown;
    }
    let same_kernel = servers.iter().filter(|s| s.boot_id == boot_id);
    let (stopping, staying): (Vec<_>, Vec<_>) = same_kernel.partition(|s| s.stops);
    let is_elsewhere = |s: &Server| s.is_apart_from(member);
    // A new leader counts a server as online before its first report, which may show the member's boot ID too.
    let may_share_kernel = |s: &Server| s.stops && s.is_online && s.boot_id.is_nil();
    match (stopping.is_empty(), staying.is_empty()) {
        (false, true) => stops_with(&stopping),
        (true, false) if !servers.iter().any(may_share_kernel) => Outcome::Stays,
        (true, true) if servers.iter().filter(|s| s.stops).all(is_elsewhere) => Outcome::Stays,
        // Containers that stand for machines share a kernel, so the member may be in any of them.
        (_, false) | (true, true) => Outcome::Unknown,
    }
}

/// Returns a reason if metad would or could lose its quorum. Unless `assume_separate` is set, each stopping machine
/// without a known member is assumed to run one of the members whose machine is unknown.
pub fn objection(members: &[Member], servers: &[Server], assume_separate: bool) -> Option<String> {
    let leaders = members
        .iter()
        .map(|m| &m.status)
        .filter(|s| s.role == "leader");
    let Some(leader) = leaders.max_by_key(|s| s.term) else {
        return Some(
            "the leader of metad did not report its members; see `ubsctl cluster status`".into(),
        );
    };
    let mut machines: BTreeSet<IpAddr> = servers
        .iter()
        .filter(|s| s.stops && !members.iter().all(|member| s.is_apart_from(member)))
        .map(|s| s.address)
        .collect();
    let (mut left, mut unknown) = (0, Vec::new());
    for id in &leader.voters {
        // A member with an empty or outdated data directory also answers, but does not count towards the quorum.
        let votes =
            |s: &MemberStatus| (s.info.id, s.leader, s.term) == (*id, leader.leader, leader.term);
        let member = members.iter().find(|m| votes(&m.status));
        match member.map(|member| outcome(member, servers)) {
            None => {}
            Some(Outcome::Stays) => left += 1,
            Some(Outcome::Stops(with)) => machines.retain(|address| !with.contains(address)),
            Some(Outcome::Unknown) => unknown.push(id.to_string()),
        }
    }
    let voters = leader.voters.len();
    let at_best = left + unknown.len();
    let at_worst = at_best - unknown.len().min(machines.len());
    if at_best <= voters / 2 {
        return Some(format!(
            "metad would lose its quorum, with only {at_best} of {voters} members left"
        ));
    }
    (at_worst <= voters / 2 && !assume_separate).then(|| {
        format!(
            "metad could lose its quorum, with only {at_worst} of {voters} members left, because member {} may run on \
             a machine that stops (if you know otherwise, add --assume-separate-metad)",
            unknown.join(" or ")
        )
    })
}

#[cfg(test)]
mod test {
    use super::*;

    /// The last byte of an address, and a boot ID, which is 0 if the daemon reports none.
    type Place = (u8, u128);

    const WOULD: &str = "metad would lose its quorum, with only 1 of 3 members left";
    const COULD: &str = "metad could lose its quorum, with only 1 of 3 members left";

    /// Returns the first members of three. Member 1 leads.
    fn members(places: &[Place]) -> Vec<Member> {
        let member = |(id, &(address, boot_id)): (u64, &Place)| {
            let mut status = MemberStatus {
                role: if id == 1 { "leader" } else { "follower" }.into(),
                leader: 1,
                voters: vec![1, 2, 3],
                boot_id: Uuid::from_u128(boot_id),
                ..MemberStatus::default()
            };
            status.info.id = id;
            Member {
                status,
                addresses: vec![[127, 0, 0, address].into()],
            }
        };
        (1..).zip(places).map(member).collect()
    }

    fn servers(places: &[Place], stopped: &[u32]) -> Vec<Server> {
        let server = |(id, &(address, boot_id)): (u32, &Place)| Server {
            address: [127, 0, 0, address].into(),
            boot_id: Uuid::from_u128(boot_id),
            is_online: true,
            stops: stopped.contains(&id),
        };
        (1..).zip(places).map(server).collect()
    }

    /// Returns the answers for one server, for two, and with member 3 down for server 2 and for server 3.
    fn answers(of_members: [Place; 3], of_servers: [Place; 3]) -> [String; 4] {
        [(3, &[1][..]), (3, &[1, 2]), (2, &[2]), (2, &[3])].map(|(up, stopped)| {
            let (members, servers) = (members(&of_members[..up]), servers(&of_servers, stopped));
            let reason = objection(&members, &servers, false);
            assert_eq!(
                objection(&members, &servers, true),
                reason.clone().filter(|r| r == WOULD)
            );
            reason.map_or("yes".into(), |reason| reason[..WOULD.len()].into())
        })
    }

    #[test]
    fn a_member_stops_with_the_server_that_has_its_address_or_its_boot_id() {
        let expected = ["yes", WOULD, WOULD, "yes"];
        for boot_id in [0, 7] {
            let places = [1, 2, 3].map(|address| (address, boot_id));
            assert_eq!(answers(places, places), expected);
        }
        assert_eq!(
            answers([(1, 1), (2, 2), (3, 3)], [(11, 1), (12, 2), (13, 3)]),
            expected
        );
    }

    #[test]
    fn members_stay_on_their_own_machines_and_in_a_development_cluster() {
        assert_eq!(
            answers([(1, 1), (2, 2), (3, 3)], [(4, 4), (5, 5), (6, 6)]),
            ["yes"; 4]
        );
        assert_eq!(answers([(1, 7); 3], [(1, 7); 3]), ["yes"; 4]);
    }

    #[test]
    fn members_on_unknown_machines_need_a_spare_for_each_machine_that_stops() {
        for (of_members, of_servers) in [(0, 0), (7, 0), (0, 7), (7, 7)] {
            let found = answers(
                [1, 2, 3].map(|a| (a, of_members)),
                [4, 5, 6].map(|a| (a, of_servers)),
            );
            assert_eq!(found, ["yes", COULD, COULD, COULD]);
        }
        let found = answers([(1, 0), (2, 0), (3, 0)], [(1, 0), (5, 0), (6, 0)]);
        assert_eq!(found[0], "yes", "the member of that machine is known");
    }

    #[test]
    fn a_server_that_has_not_reported_to_a_new_leader_may_share_the_kernel_of_the_others() {
        let mut servers = servers(&[(4, 7), (5, 0), (6, 7)], &[2]);
        let members = members(&[(1, 7), (2, 7)]);
        let reason = objection(&members, &servers, false).unwrap();
        assert!(reason.starts_with(COULD), "{reason}");
        servers[1].is_online = false;
        assert_eq!(objection(&members, &servers, false), None);
    }

    #[test]
    fn an_offline_server_casts_no_doubt_on_the_machines_of_other_servers() {
        let mut servers = servers(&[(4, 4), (5, 5)], &[1, 2]);
        servers[0].is_online = false;
        assert_eq!(
            objection(&members(&[(1, 1), (2, 2), (3, 3)]), &servers, false),
            None
        );
    }

    #[test]
    fn the_boot_id_of_an_offline_server_does_not_rule_out_a_member() {
        let mut servers = servers(&[(4, 4)], &[1]);
        servers[0].is_online = false;
        let reason = objection(&members(&[(1, 1), (2, 2)]), &servers, false).unwrap();
        assert!(reason.contains("member 1 or 2 may run"), "{reason}");
    }

    #[test]
    fn only_distinct_members_that_follow_the_leader_count() {
        let places = [(1, 1), (2, 2), (3, 3)];
        let (mut all, servers) = (members(&places), servers(&places, &[2]));
        assert!(
            objection(&all[1..], &servers, false)
                .unwrap()
                .contains("leader")
        );
        all[2].status.leader = 0;
        all.extend(members(&places[..1]));
        assert_eq!(objection(&all, &servers, false).unwrap(), WOULD);
    }
}
