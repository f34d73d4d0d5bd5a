//! Reports the machines whose wall clocks differ from the clock of metad's leader.

use super::finding::{Finding, Level};
use crate::listings::Listings;
use crate::members::{MemberReply, current_members};
use control_api::CLOCK_DIFFERENCE_MS_MAX;

/// Compares the members, servers and hosts. Each is compared with a reading that the leader took at the same time.
pub(super) fn finding(replies: &[MemberReply], listings: &Listings) -> Option<Finding> {
    let mut members = current_members(replies);
    members.retain(|member| member.unix_ms > 0);
    let listed_unix_ms = listings.schedules.leader_unix_ms;
    let leader = members
        .iter()
        .find(|member| member.info.id == listings.cluster.leader.id);
    let leader_unix_ms = leader.map(|leader| leader.unix_ms);
    let of_members = members.iter().filter_map(|member| {
        difference(
            &format!("member {}", member.info.id),
            member.unix_ms,
            leader_unix_ms?,
        )
    });
    let daemons = listings.daemon_clocks.iter();
    let of_daemons = daemons.filter_map(|it| difference(&it.name, it.unix_ms, listed_unix_ms));
    let all: Vec<String> = of_members.chain(of_daemons).collect();
    (!all.is_empty()).then(|| warning(listings, &all.join(", ")))
}

/// Compares the clock of the machine that has just fetched the listings.
pub fn local_clock(listings: &Listings, unix_ms: u64) -> Option<Finding> {
    let found = difference("this machine", unix_ms, listings.schedules.leader_unix_ms)?;
    Some(warning(listings, &found))
}

fn difference(name: &str, unix_ms: u64, leader_unix_ms: u64) -> Option<String> {
    let ms = unix_ms.abs_diff(leader_unix_ms);
    let units = [(86_400_000, "days"), (3_600_000, "hours")];
    let unit = units.into_iter().find(|(unit_ms, _)| ms >= 2 * unit_ms);
    let (unit_ms, unit) = unit.unwrap_or((60_000, "minutes"));
    let count = ms.saturating_add(unit_ms / 2) / unit_ms;
    let direction = if unix_ms > leader_unix_ms {
        "ahead"
    } else {
        "behind"
    };
    (ms > CLOCK_DIFFERENCE_MS_MAX).then(|| format!("{name} is {count} {unit} {direction}"))
}

fn warning(listings: &Listings, differences: &str) -> Finding {
    let leader = listings.cluster.leader.id;
    Finding::new(
        Level::Warning,
        "clock",
        format!("compared with the clock of metad's leader, member {leader}, {differences}"),
        "check `date` on these machines and on the leader's, and synchronize the wrong clock (`timedatectl set-ntp true`)",
    )
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::{DaemonClock, MemberStatus};

    const DAY_MS: u64 = 86_400_000;
    const NOW_MS: u64 = 100 * DAY_MS;

    fn found(clocks: &[u64], listings: &Listings) -> Option<String> {
        let reply = |(id, unix_ms): (u64, &u64)| {
            let mut status = MemberStatus::default();
            (status.info.id, status.unix_ms) = (id, *unix_ms);
            (String::new(), Ok(status))
        };
        let replies: Vec<MemberReply> = (1..).zip(clocks).map(reply).collect();
        finding(&replies, listings).map(|it| it.found)
    }

    #[test]
    fn a_wrong_clock_of_a_member_a_daemon_or_this_machine_is_named() {
        let mut listings = Listings::default();
        (
            listings.cluster.leader.id,
            listings.schedules.leader_unix_ms,
        ) = (1, NOW_MS);
        assert_eq!(found(&[NOW_MS, NOW_MS + 60_000, 0], &listings), None);
        assert_eq!(local_clock(&listings, NOW_MS + 60_000), None);
        let witness = found(&[NOW_MS, NOW_MS, 40 * DAY_MS + 9], &listings).unwrap();
        assert!(witness.ends_with("member 1, member 3 is 60 days behind"));
        let local = local_clock(&listings, NOW_MS + 600_000).unwrap();
        assert!(local.found.ends_with("this machine is 10 minutes ahead"));
        listings.daemon_clocks.push(DaemonClock {
            name: "server a".into(),
            unix_ms: 160 * DAY_MS,
        });
        let only_member = found(&[NOW_MS], &listings).unwrap();
        assert!(only_member.ends_with("server a is 60 days ahead"));
    }
}
