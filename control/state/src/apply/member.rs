//! Records the metad members that the operator has added or removed. The leader then changes the Raft membership to
//! match.

use super::super::command::{Change, Reply, Subject};
use super::super::limits;
use super::super::refusal::{Refusal, RefusalCode};
use super::{Step, check_limit};
use crate::wording::text;

impl Step<'_> {
    pub(super) fn set_member(
        &mut self,
        member: u64,
        address: String,
        last_incarnation: u16,
        if_not_exists: bool,
    ) -> Result<Reply, Refusal> {
        if !limits::MEMBER_ID_RANGE.contains(&member) {
            let (first, last) = limits::MEMBER_ID_RANGE.into_inner();
            let remedy = format!("use {first} to {last}");
            return Err(Refusal::invalid(
                text!("{member} is not a valid ID for a metad member", member),
                remedy,
            ));
        }
        if !address.is_empty() {
            check_address(&address)?;
        }
        let cluster = self.state.cluster.as_mut().expect("checked by the caller");
        let members = &mut cluster.members;
        if if_not_exists
            && let Some(known) = members.get(&member)
            && !known.address.is_empty()
            && known.address != address
        {
            return Err(Refusal::new(
                RefusalCode::NameTaken,
                format!(
                    "member {member} already exists at {}, not at {address}",
                    known.address
                ),
                "to move it, omit --if-not-exists",
            ));
        }
        if !members.contains_key(&member) {
            check_limit("noted member", members.len(), limits::MEMBERS_NOTED_MAX)?;
        }
        let is_known = members.contains_key(&member);
        let desired = members.entry(member).or_default();
        desired.last_incarnation = desired.last_incarnation.max(last_incarnation);
        if is_known && desired.address == address {
            return Ok(Reply::Done);
        }
        let text = if address.is_empty() {
            text!("member {member} of metad is being removed", member)
        } else {
            text!(
                "member {member} of metad is to join at {address}",
                member,
                address
            )
        };
        desired.address = address;
        self.emit(Change::Noted(Subject::Cluster, text));
        Ok(Reply::Done)
    }
}

fn check_address(address: &str) -> Result<(), Refusal> {
    let parts = address.rsplit_once(':');
    let good = |(host, port): (&str, &str)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    };
    let plain = address.bytes().all(|b| b.is_ascii_graphic());
    if plain && address.len() <= limits::ADDRESS_BYTES_MAX && parts.is_some_and(good) {
        return Ok(());
    }
    Err(Refusal::invalid(
        format!("{address:?} is not the address of a member of metad"),
        "use host:port, as other machines reach it",
    ))
}

#[cfg(test)]
mod test {
    use crate::test::TestCluster;
    use crate::{Command, DesiredMember, RefusalCode, Reply};
    use shardmap::level::Level;

    fn set(member: u64, address: &str, last_incarnation: u16) -> Command {
        let address = address.to_owned();
        Command::SetMember {
            member,
            address,
            last_incarnation,
            if_not_exists: false,
        }
    }

    #[test]
    fn only_the_first_of_two_conditional_additions_sets_the_address() {
        let add = |address: &str| Command::SetMember {
            member: 4,
            address: address.to_owned(),
            last_incarnation: 0,
            if_not_exists: true,
        };
        assert_eq!(add("a:7700").required_level(), Level(14));
        assert_eq!(set(4, "a:7700", 0).required_level(), Level(12));
        let mut it = TestCluster::with_servers(1);
        assert_eq!(it.run(add("a:7700")), Reply::Done);
        assert_eq!(it.refused(add("b:7700")), RefusalCode::NameTaken);
        assert_eq!(it.run(add("a:7700")), Reply::Done);
        // A removed member may return at any address.
        assert_eq!(it.run(set(4, "", 0)), Reply::Done);
        assert_eq!(it.run(add("b:7700")), Reply::Done);
    }

    #[test]
    fn the_desired_state_is_recorded_and_ended_incarnations_stay_ended() {
        let mut it = TestCluster::with_servers(1);
        assert_eq!(it.run(set(4, "node4:7700", 0)), Reply::Done);
        assert_eq!(it.run(set(4, "", 3)), Reply::Done);
        assert_eq!(it.run(set(4, "[::1]:7700", 0)), Reply::Done);
        let members = &it.state.cluster.as_ref().unwrap().members;
        let desired = DesiredMember {
            address: "[::1]:7700".into(),
            last_incarnation: 3,
        };
        assert_eq!(members[&4], desired);
        let reported = it.state.events.iter().rev().take(2).map(|e| &*e.text);
        let reported: Vec<&str> = reported.collect();
        assert!(
            reported[0].ends_with("is to join at [::1]:7700"),
            "{reported:?}"
        );
        assert!(reported[1].ends_with("is being removed"), "{reported:?}");
    }

    #[test]
    fn invalid_members_and_addresses_are_refused() {
        let mut it = TestCluster::with_servers(1);
        for address in ["node4", "node4:0", ":7700", "a b:7700", "node4:77000"] {
            assert_eq!(
                it.refused(set(4, address, 0)),
                RefusalCode::Invalid,
                "{address}"
            );
        }
        assert_eq!(it.refused(set(0, "node:7700", 0)), RefusalCode::Invalid);
        assert_eq!(
            it.refused(set(1 << 48, "node:7700", 0)),
            RefusalCode::Invalid
        );
        for member in 1..=64 {
            assert_eq!(it.run(set(member, "", 0)), Reply::Done);
        }
        assert_eq!(it.refused(set(65, "", 0)), RefusalCode::Limit);
        assert_eq!(it.run(set(64, "", 0)), Reply::Done);
    }
}
