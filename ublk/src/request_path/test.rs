//! Tests of the state machine that tracks each ublk request from fetch to commit.

use super::*;
use crate::limits::BLOCK_BYTES;
use reactor::sim::Prng;

const SIZE_BLOCKS: u64 = 1000;
const READ: Request = Request::Read {
    offset_bytes: 32_768,
    len_bytes: 8192,
};
const WRITE: Request = Request::Write {
    offset_bytes: 32_768,
    len_bytes: 8192,
    fua: false,
};

fn desc(op_flags: u32, first_block: u64, blocks: u32) -> IoDesc {
    IoDesc {
        op_flags,
        nr_sectors: blocks * 8,
        start_sector: first_block * 8,
        addr: 0,
    }
}

struct Rig {
    tags: Tags,
    out: Vec<TagEffect>,
}

impl Rig {
    fn new(count: u32) -> Self {
        let mut rig = Self {
            tags: Tags::new(count, SIZE_BLOCKS),
            out: Vec::new(),
        };
        assert_eq!(rig.step(TagEvent::Mapped).len(), count as usize);
        rig
    }

    fn step(&mut self, event: TagEvent) -> Vec<TagEffect> {
        self.tags.step(event, &mut self.out);
        std::mem::take(&mut self.out)
    }

    fn offer(&mut self, tag: u32, op_flags: u32) -> Vec<TagEffect> {
        self.step(TagEvent::Offered {
            tag: TagIndex(tag),
            desc: desc(op_flags, 8, 2),
        })
    }
}

const T0: TagIndex = TagIndex(0);
const T1: TagIndex = TagIndex(1);

const fn copied_in(tag: TagIndex, complete: bool) -> TagEvent {
    TagEvent::CopiedIn { tag, complete }
}

const fn copied_out(tag: TagIndex, complete: bool) -> TagEvent {
    TagEvent::CopiedOut { tag, complete }
}

const fn answered(tag: TagIndex) -> TagEvent {
    let result = Ok(());
    TagEvent::Completed { tag, result }
}

const fn commit(tag: TagIndex, result: i32) -> TagEffect {
    TagEffect::Commit { tag, result }
}

#[test]
fn every_tag_is_fetched_exactly_once() {
    let mut tags = Tags::new(3, SIZE_BLOCKS);
    let mut out = Vec::new();
    tags.step(TagEvent::Mapped, &mut out);
    let fetches: Vec<_> = (0..3)
        .map(|i| TagEffect::Fetch { tag: TagIndex(i) })
        .collect();
    assert_eq!(out, fetches);
}

#[test]
#[should_panic(expected = "fetched once")]
fn a_second_fetch_of_a_tag_is_a_bug() {
    let mut rig = Rig::new(1);
    rig.step(TagEvent::Mapped);
}

#[test]
fn a_write_is_copied_before_dispatch_and_committed_with_its_length() {
    let mut rig = Rig::new(1);
    let take = TagEffect::TakeBuffer {
        tag: T0,
        len_bytes: 8192,
    };
    assert_eq!(rig.offer(0, uapi::OP_WRITE), [take]);
    assert_eq!(
        rig.step(TagEvent::BufferTaken { tag: T0 }),
        [TagEffect::CopyIn { tag: T0 }]
    );
    let dispatch = TagEffect::Dispatch {
        tag: T0,
        request: WRITE,
    };
    assert_eq!(rig.step(copied_in(T0, true)), [dispatch]);
    assert_eq!(rig.step(answered(T0)), [commit(T0, 8192)]);
    assert_eq!(rig.tags.state(T0), TagState::Committing);
}

#[test]
fn a_read_is_committed_only_after_its_payload_reached_the_kernel() {
    let mut rig = Rig::new(1);
    rig.offer(0, uapi::OP_READ);
    let dispatch = TagEffect::Dispatch {
        tag: T0,
        request: READ,
    };
    assert_eq!(rig.step(TagEvent::BufferTaken { tag: T0 }), [dispatch]);
    let answered = rig.step(answered(T0));
    assert_eq!(answered, [TagEffect::CopyOut { tag: T0 }]);
    assert_eq!(rig.step(copied_out(T0, true)), [commit(T0, 8192)]);
}

#[test]
fn a_failed_read_exposes_no_bytes() {
    let mut rig = Rig::new(1);
    rig.offer(0, uapi::OP_READ);
    rig.step(TagEvent::BufferTaken { tag: T0 });
    let failed = rig.step(TagEvent::Completed {
        tag: T0,
        result: Err(Fault::Io),
    });
    assert_eq!(failed, [commit(T0, -libc::EIO)]);
}

#[test]
fn a_short_copy_is_an_io_error_and_the_write_is_never_dispatched() {
    let mut rig = Rig::new(2);
    rig.offer(0, uapi::OP_WRITE);
    rig.step(TagEvent::BufferTaken { tag: T0 });
    assert_eq!(rig.step(copied_in(T0, false)), [commit(T0, -libc::EIO)]);
    rig.offer(1, uapi::OP_READ);
    rig.step(TagEvent::BufferTaken { tag: T1 });
    rig.step(answered(T1));
    assert_eq!(rig.step(copied_out(T1, false)), [commit(T1, -libc::EIO)]);
}

#[test]
fn requests_without_payload_need_no_buffer() {
    let (offset_bytes, len_bytes) = (8 * 4096, 2 * 4096);
    let zeroes = |no_unmap, fua| Request::WriteZeroes {
        offset_bytes,
        len_bytes,
        no_unmap,
        fua,
    };
    let table = [
        (uapi::OP_FLUSH, Request::Flush),
        (
            uapi::OP_DISCARD,
            Request::Discard {
                offset_bytes,
                len_bytes,
            },
        ),
        (uapi::OP_WRITE_ZEROES, zeroes(false, false)),
        (
            uapi::OP_WRITE_ZEROES | uapi::IO_F_NOUNMAP,
            zeroes(true, false),
        ),
        (uapi::OP_WRITE_ZEROES | uapi::IO_F_FUA, zeroes(false, true)),
    ];
    for (op_flags, request) in table {
        let mut rig = Rig::new(1);
        assert_eq!(
            rig.offer(0, op_flags),
            [TagEffect::Dispatch { tag: T0, request }]
        );
        let done = rig.step(answered(T0));
        assert_eq!(done, [commit(T0, 0)]);
    }
}

#[test]
fn the_fua_flag_is_passed_with_the_write() {
    let mut rig = Rig::new(1);
    rig.offer(0, uapi::OP_WRITE | uapi::IO_F_FUA);
    rig.step(TagEvent::BufferTaken { tag: T0 });
    let dispatched = rig.step(copied_in(T0, true));
    let request = Request::Write {
        offset_bytes: 32_768,
        len_bytes: 8192,
        fua: true,
    };
    assert_eq!(dispatched, [TagEffect::Dispatch { tag: T0, request }]);
}

#[test]
fn descriptors_outside_the_devices_limits_fail_and_touch_nothing() {
    let big = IO_BYTES_MAX / BLOCK_BYTES + 1;
    let wrapping = IoDesc {
        start_sector: u64::MAX - 7,
        ..desc(uapi::OP_WRITE, 8, 1)
    };
    let table = [
        (desc(uapi::OP_READ, SIZE_BLOCKS, 1), libc::EIO),
        (desc(uapi::OP_WRITE, SIZE_BLOCKS - 1, 2), libc::EIO),
        (desc(uapi::OP_READ, 0, 0), libc::EIO),
        (desc(uapi::OP_WRITE, 0, big), libc::EIO),
        (desc(uapi::OP_DISCARD, 0, 1001), libc::EIO),
        (desc(11, 0, 1), libc::EOPNOTSUPP),
        (wrapping, libc::EIO),
    ];
    for (desc, code) in table {
        let mut rig = Rig::new(1);
        let refused = rig.step(TagEvent::Offered { tag: T0, desc });
        assert_eq!(refused, [commit(T0, -code)], "{desc:?}");
    }
}

#[test]
fn a_request_may_begin_and_end_at_any_sector() {
    let desc = IoDesc {
        start_sector: 65,
        nr_sectors: 9,
        ..desc(uapi::OP_READ, 0, 0)
    };
    let request = Request::Read {
        offset_bytes: 65 * 512,
        len_bytes: 9 * 512,
    };
    assert_eq!(parse(desc, SIZE_BLOCKS), Ok(request));
}

#[test]
fn waiting_requests_get_buffers_in_their_order_of_arrival() {
    let mut rig = Rig::new(3);
    rig.offer(2, uapi::OP_READ);
    assert_eq!(rig.step(TagEvent::BufferDenied { tag: TagIndex(2) }), []);
    assert_eq!(rig.offer(0, uapi::OP_READ), [], "it must queue");
    assert_eq!(
        rig.offer(1, uapi::OP_FLUSH).len(),
        1,
        "a flush needs no buffer"
    );
    assert_eq!(rig.tags.waiting_count(), 2);
    let take = |tag| TagEffect::TakeBuffer {
        tag,
        len_bytes: 8192,
    };
    assert_eq!(rig.step(TagEvent::IterationEnded), [take(TagIndex(2))]);
    let dispatch = TagEffect::Dispatch {
        tag: TagIndex(2),
        request: READ,
    };
    assert_eq!(
        rig.step(TagEvent::BufferTaken { tag: TagIndex(2) }),
        [dispatch, take(T0)]
    );
    assert_eq!(rig.step(TagEvent::BufferDenied { tag: T0 }), []);
    assert_eq!(rig.tags.waiting_count(), 1);
}

#[test]
fn a_starved_request_is_not_retried_before_the_iteration_ends() {
    let mut rig = Rig::new(2);
    rig.offer(0, uapi::OP_READ);
    rig.step(TagEvent::BufferDenied { tag: T0 });
    rig.offer(1, uapi::OP_FLUSH);
    let done = rig.step(answered(T1));
    assert_eq!(done, [commit(T1, 0)]);
    assert_eq!(rig.step(TagEvent::IterationEnded).len(), 1);
}

#[test]
fn a_withdrawn_tag_is_never_fetched_again() {
    let mut rig = Rig::new(2);
    assert_eq!(rig.step(TagEvent::Withdrawn { tag: T0 }), []);
    assert_eq!(rig.tags.state(T0), TagState::Withdrawn);
    assert_eq!(
        rig.step(TagEvent::Withdrawn { tag: T1 }),
        [TagEffect::AllWithdrawn]
    );
}

#[test]
fn an_outstanding_request_is_committed_while_the_device_is_stopping() {
    let mut rig = Rig::new(2);
    rig.offer(0, uapi::OP_FLUSH);
    assert_eq!(rig.step(TagEvent::Withdrawn { tag: T1 }), []);
    let done = rig.step(answered(T0));
    assert_eq!(done, [commit(T0, 0)]);
    assert_eq!(
        rig.step(TagEvent::Withdrawn { tag: T0 }),
        [TagEffect::AllWithdrawn]
    );
}

#[test]
fn a_refused_command_is_reported_and_its_tag_is_withdrawn() {
    let mut rig = Rig::new(2);
    let broke = TagEffect::TagFailed {
        tag: T0,
        code: libc::EINVAL,
    };
    assert_eq!(
        rig.step(TagEvent::Refused {
            tag: T0,
            code: libc::EINVAL
        }),
        [broke]
    );
    assert_eq!(rig.tags.state(T0), TagState::Withdrawn);
}

#[test]
#[should_panic(expected = "was answered in state")]
fn an_answer_without_a_request_is_a_bug() {
    Rig::new(1).step(answered(T0));
}

#[test]
#[should_panic(expected = "the driver answered for tag 0")]
fn a_second_request_on_a_busy_tag_is_a_bug() {
    let mut rig = Rig::new(1);
    rig.offer(0, uapi::OP_FLUSH);
    rig.offer(0, uapi::OP_FLUSH);
}

#[test]
fn a_grown_device_serves_its_new_blocks() {
    let mut rig = Rig::new(1);
    rig.step(TagEvent::Grown { size_blocks: 2000 });
    let desc = desc(uapi::OP_DISCARD, 1999, 1);
    let request = Request::Discard {
        offset_bytes: 8_187_904,
        len_bytes: 4096,
    };
    let dispatched = rig.step(TagEvent::Offered { tag: T0, desc });
    assert_eq!(dispatched, [TagEffect::Dispatch { tag: T0, request }]);
}

/// A randomized environment. It offers requests, denies buffers, and completes copies and requests
/// in any order that the state machine allows, until the driver withdraws all tags.
struct World {
    rig: Rig,
    random: Prng,
    /// Events that the environment has yet to deliver.
    pending: Vec<TagEvent>,
    offered: u32,
    committed: u32,
    finished: bool,
}

impl World {
    fn draw(&mut self, below: usize) -> usize {
        usize::try_from(self.random.below(below as u64)).unwrap()
    }

    fn choose(&mut self, is_closing: bool) -> TagEvent {
        let with_driver = |s| matches!(s, TagState::Fetching | TagState::Committing);
        let idle: Vec<_> = (0..4)
            .map(TagIndex)
            .filter(|t| with_driver(self.rig.tags.state(*t)))
            .collect();
        if !idle.is_empty() && self.draw(2) == 0 {
            let tag = idle[self.draw(idle.len())];
            if is_closing {
                return TagEvent::Withdrawn { tag };
            }
            self.offered += 1;
            let op = [uapi::OP_READ, uapi::OP_WRITE, uapi::OP_FLUSH][self.draw(3)];
            TagEvent::Offered {
                tag,
                desc: desc(op, 8, 2),
            }
        } else if !self.pending.is_empty() && self.draw(4) > 0 {
            let at = self.draw(self.pending.len());
            self.pending.swap_remove(at)
        } else {
            TagEvent::IterationEnded
        }
    }

    /// Performs an effect, and returns the event that follows immediately, if any.
    fn obey(&mut self, effect: TagEffect) -> Option<TagEvent> {
        let goes_well = self.draw(8) > 0;
        match effect {
            TagEffect::TakeBuffer { tag, .. } if goes_well => {
                return Some(TagEvent::BufferTaken { tag });
            }
            TagEffect::TakeBuffer { tag, .. } => return Some(TagEvent::BufferDenied { tag }),
            TagEffect::CopyIn { tag } => {
                self.pending.push(TagEvent::CopiedIn {
                    tag,
                    complete: goes_well,
                });
            }
            TagEffect::CopyOut { tag } => {
                self.pending.push(TagEvent::CopiedOut {
                    tag,
                    complete: goes_well,
                });
            }
            TagEffect::Dispatch { tag, .. } => {
                let result = if goes_well {
                    Ok(())
                } else {
                    Err(Fault::NoSpace)
                };
                self.pending.push(TagEvent::Completed { tag, result });
            }
            TagEffect::Commit { .. } => self.committed += 1,
            TagEffect::AllWithdrawn => self.finished = true,
            TagEffect::Fetch { .. } | TagEffect::TagFailed { .. } => panic!("{effect:?}"),
        }
        None
    }
}

#[test]
fn each_offered_request_is_committed_exactly_once_in_any_event_order() {
    for seed in 1..=200u64 {
        let mut world = World {
            rig: Rig::new(4),
            random: Prng::new(seed),
            pending: Vec::new(),
            offered: 0,
            committed: 0,
            finished: false,
        };
        for round in 0..600 {
            let event = world.choose(round > 400);
            let mut effects = VecDeque::from(world.rig.step(event));
            while let Some(effect) = effects.pop_front() {
                if let Some(event) = world.obey(effect) {
                    effects.extend(world.rig.step(event));
                }
            }
        }
        assert!(world.finished, "seed {seed} did not finish");
        assert_eq!(world.offered, world.committed, "seed {seed}");
    }
}
