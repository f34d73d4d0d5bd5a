//! What may be asked of a member of metad, and what it answers.

use super::{
    ClusterView, HostView, MemberAddress, MemberStatus, MemberView, MoveView, PlanView, Report,
    ResilverView, SchedulesView, ServerView, SnapshotView, StoreView, UpgradeView, VolumeView,
    wire,
};
use crate::health::HealthSummary;
use control_state::{
    ClientId, Command, Copies, DesiredAttachment, DesiredMaintenance, DesiredSlice, EventRecord,
    HostId, NewVolume, Refusal, Reply,
};
use shardmap::units::{Nsid, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;
use ubs_capnp::Wire;

#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
pub struct Filter {
    /// Only this one; empty: all.
    pub name: String,
    /// Answer as soon as the version is another one; 0: at once.
    pub version: u64,
}

/// The same, and how much at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Wire)]
#[wire(name = filter)]
pub struct Listing {
    /// Which things, and when.
    #[wire(flat(name, version))]
    pub filter: Filter,
    /// What was said to come [`Versioned::next`]; empty: the first ones.
    pub after: String,
    /// About so many; 0: all.
    pub most: u32,
}

impl From<Filter> for Listing {
    /// All at once.
    fn from(filter: Filter) -> Self {
        Self {
            filter,
            ..Self::default()
        }
    }
}

/// A list with the version it was taken at, or a page of it.
#[derive(Clone, Debug, PartialEq)]
pub struct Versioned<T> {
    /// For [`Filter::version`]; comparable only with versions of the same list.
    pub version: u64,
    pub list: Vec<T>,
    /// Names the next page for [`Listing::after`]; empty: that is all.
    pub next: String,
}

/// What the storaged of a server should hold or remove.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SliceDesire {
    /// For the next watch.
    pub index: u64,
    pub slices: Vec<DesiredSlice>,
    /// Hosts it should admit.
    pub host_nqns: Vec<String>,
    /// Volumes it should bring up to date.
    pub maintenance: Vec<DesiredMaintenance>,
    /// Names the whole list, whoever answers; 0: nobody does.
    pub token: u64,
    /// What is not said here is as in the list that the asker has, but for what is gone.
    pub changes: bool,
    /// Slices that are gone from that.
    pub gone_slices: BTreeSet<Nsid>,
    /// Hosts that are gone from it.
    pub gone_nqns: Vec<String>,
    /// Volumes that are gone from it.
    pub gone_maintenance: BTreeSet<VolumeId>,
}

/// What the clientd of a host should attach or detach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttachmentDesire {
    /// For the next watch.
    pub index: u64,
    pub volumes: Vec<DesiredAttachment>,
    /// Names the whole list, whoever answers; 0: nobody does.
    pub token: u64,
    /// What is not said here is as in the list that the asker has, but for what is gone.
    pub changes: bool,
    /// Volumes that are gone from that.
    pub gone: BTreeSet<VolumeId>,
}

/// Resilvers, running and past.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resilvers {
    /// For [`Filter::version`].
    pub version: u64,
    pub running: Vec<ResilverView>,
    /// Ended ones this leader has heard of, newest last.
    pub history: Vec<ResilverView>,
}

/// A command of a dry run.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedCommand {
    /// A new id, so that metad has no reply on record for it.
    pub client: ClientId,
    pub sequence: u64,
    pub command: Command,
}

/// What may be asked of a member, and what it answers: one line for both.
macro_rules! questions {
    ($(
        $(#[$doc:meta])*
        $question:ident $(($($value:tt)*))? $({$($fields:tt)*})? -> $answer:ident($(#[$form:meta])* $of:ty);
    )*) => {
        /// What may be asked of a member.
        #[derive(Clone, Debug, PartialEq, Wire)]
        pub enum Question {
            /// Change the state.
            #[wire(by = wire::command)]
            Command {
                client: ClientId,
                sequence: u64,
                command: Command,
            },
            $($(#[$doc])* $question $(($($value)*))? $({$($fields)*})?,)*
        }

        #[derive(Clone, Debug, PartialEq, Wire)]
        pub enum Answer {
            /// Ask that one.
            NotLeader {
                #[wire(flag = known)]
                leader: Option<MemberAddress>,
                /// Who goes on without whoever was asked; empty: it takes part.
                heirs: Vec<MemberAddress>,
            },
            /// Nobody can answer now.
            Unavailable(String),
            Refused(Refusal),
            Command {
                /// Its index in the log.
                index: u64,
                reply: Reply,
            },
            $(
                #[doc = concat!("To [`Question::", stringify!($question), "`].")]
                $answer($(#[$form])* $of),
            )*
        }

        $(
            impl From<$of> for Answer {
                fn from(of: $of) -> Self {
                    Self::$answer(of)
                }
            }

            impl TryFrom<Answer> for $of {
                /// What was answered instead.
                type Error = String;

                fn try_from(answer: Answer) -> Result<Self, String> {
                    if let Answer::$answer(of) = answer {
                        Ok(of)
                    } else {
                        Err(format!("{answer:?}"))
                    }
                }
            }
        )*
    };
}

questions! {
    /// Answered by every member about itself.
    MemberStatus -> MemberStatus(MemberStatus);
    Cluster -> Cluster(ClusterView);
    Servers(Listing) -> Servers(#[wire(flat(version, list, next))] Versioned<ServerView>);
    Stores(Listing) -> Stores(#[wire(flat(version, list, next))] Versioned<StoreView>);
    Hosts(Listing) -> Hosts(#[wire(flat(version, list, next))] Versioned<HostView>);
    Volumes(Listing) -> Volumes(#[wire(flat(version, list, next))] Versioned<VolumeView>);
    /// Snapshots, of a volume or one of them (`VOLUME@NAME`); by volume, oldest first.
    Snapshots(Listing) -> Snapshots(#[wire(flat(version, list, next))] Versioned<SnapshotView>);
    Resilvers(Listing) -> Resilvers(#[wire(flat(version, running, history))] Resilvers);
    Plan(NewVolume) -> Plan(PlanView);
    /// How large a volume could be, in bytes; 0: there is no place for any. Its name, identity and size do not count.
    Room(NewVolume) -> Room(u64);
    /// What moves; what is next first.
    Moves {
        /// And what would if these stores were to be empty.
        empty: BTreeSet<StoreId>,
        /// And what would if all were to be filled evenly.
        even: bool,
        /// And what would if a volume was to have these replicas.
        #[wire(flat(replicas, volume, domain, stride))]
        copies: Option<Copies>,
    } -> Moves(Vec<MoveView>);
    /// What is wrong with the state.
    Fsck -> Fsck(Vec<String>);
    /// Events after an index, oldest first.
    Events {
        /// Events with a greater index.
        after: u64,
        /// Wait until there is one.
        wait: bool,
    } -> Events(Vec<EventRecord>);
    /// What the storaged of a server should hold, once it is newer than `after`.
    WatchSlices {
        server: ServerId,
        /// The index of the last answer; 0: at once.
        after: u64,
        /// [`SliceDesire::token`] of the list that the asker has; 0: none.
        known: u64,
    } -> Slices(
        #[wire(flat(
            index, slices, host_nqns, maintenance, token, changes, gone_slices, gone_nqns, gone_maintenance
        ))]
        SliceDesire
    );
    /// What the clientd of a host should attach, once it is newer than `after`.
    WatchAttachments {
        host: HostId,
        /// The index of the last answer; 0: at once.
        after: u64,
        /// [`AttachmentDesire::token`] of the list that the asker has; 0: none.
        known: u64,
    } -> Attachments(#[wire(flat(index, volumes = list, token, changes, gone))] AttachmentDesire);
    /// A report or a heartbeat. Whether its contents are here; otherwise this leader has not seen them: send them.
    Report(Report) -> Reported(bool);
    /// Who knows which level.
    Upgrade -> Upgrade(UpgradeView);
    /// The members of metad, as the leader sees them.
    Members -> Members(Vec<MemberView>);
    /// Let another member lead; it is answered with who does.
    HandOver {
        /// The member that leads; if it does not any more, nothing is done.
        from: u64,
        /// The one that is to; 0: whoever is fit.
        to: u64,
    } -> HandedOver(MemberAddress);
    /// The named schedules. Releases below level 13 do not understand the question.
    Schedules -> Schedules(SchedulesView);
    /// The health of all volumes. Releases before level 13 do not understand this question.
    Health -> Health(HealthSummary);
    /// Whether all these commands would be accepted, in this order. The answer is their number, or the first refusal.
    /// Changes nothing. Releases before level 13 do not understand this question.
    DryRun(Vec<PlannedCommand>) -> DryRun(u32);
}

impl Question {
    /// Whether it is answered when something has changed, however long that takes.
    pub fn waits(&self) -> bool {
        let newer = if let Self::Servers(of)
        | Self::Stores(of)
        | Self::Hosts(of)
        | Self::Volumes(of)
        | Self::Snapshots(of)
        | Self::Resilvers(of) = self
        {
            of.filter.version != 0
        } else {
            matches!(self, Self::Events { wait: true, .. })
        };
        newer
            || matches!(
                self,
                Self::WatchSlices { .. } | Self::WatchAttachments { .. }
            )
    }
}
