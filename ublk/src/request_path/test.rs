//! Tests of the state machine that tracks each ublk request from fetch to commit.

use super::*;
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
        self.offer_blocks(tag, op_flags, 2)
    }

    fn offer_blocks(&mut self, tag: u32, op_flags: u32, blocks: u32) -> Vec<TagEffect> {
        self.step(TagEvent::Offered {
            tag: TagIndex(tag),
            desc: desc(op_flags, 8, blocks),
        })
    }

    /// Gives a buffer to every piece that may take one, and returns the tags and numbers of those pieces.
    fn start_all(&mut self) -> Vec<(u32, u8)> {
        let mut started = Vec::new();
        while let Some((piece, _)) = self.tags.next_waiting() {
            self.step(TagEvent::BufferTaken);
            started.push((piece.tag.0, piece.nth));
        }
        started
    }
}

const T0: TagIndex = TagIndex(0);
const T1: TagIndex = TagIndex(1);
const P0: Piece = Piece::first(T0);
const P1: Piece = Piece::first(T1);

const fn copied_in(piece: Piece, complete: bool) -> TagEvent {
    TagEvent::CopiedIn { piece, complete }
}

const fn copied_out(piece: Piece, complete: bool) -> TagEvent {
    TagEvent::CopiedOut { piece, complete }
}

const fn answered(piece: Piece) -> TagEvent {
    let result = Ok(());
    TagEvent::Completed { piece, result }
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
    assert_eq!(rig.offer(0, uapi::OP_WRITE), []);
    assert_eq!(rig.tags.next_waiting(), Some((P0, 8192)));
    assert_eq!(
        rig.step(TagEvent::BufferTaken),
        [TagEffect::CopyIn {
            piece: P0,
            start_bytes: 0
        }]
    );
    let dispatch = TagEffect::Dispatch {
        piece: P0,
        request: WRITE,
    };
    assert_eq!(rig.step(copied_in(P0, true)), [dispatch]);
    assert_eq!(rig.step(answered(P0)), [commit(T0, 8192)]);
    assert_eq!(rig.tags.state(T0), TagState::Committing);
}

#[test]
fn a_read_is_committed_only_after_its_payload_reached_the_kernel() {
    let mut rig = Rig::new(1);
    rig.offer(0, uapi::OP_READ);
    let dispatch = TagEffect::Dispatch {
        piece: P0,
        request: READ,
    };
    assert_eq!(rig.step(TagEvent::BufferTaken), [dispatch]);
    let answered = rig.step(answered(P0));
    assert_eq!(
        answered,
        [TagEffect::CopyOut {
            piece: P0,
            start_bytes: 0
        }]
    );
    assert_eq!(rig.step(copied_out(P0, true)), [commit(T0, 8192)]);
}

#[test]
fn a_failed_read_exposes_no_bytes() {
    let mut rig = Rig::new(1);
    rig.offer(0, uapi::OP_READ);
    rig.step(TagEvent::BufferTaken);
    let failed = rig.step(TagEvent::Completed {
        piece: P0,
        result: Err(Fault::Io),
    });
    assert_eq!(failed, [commit(T0, -libc::EIO)]);
}

#[test]
fn a_short_copy_is_an_io_error_and_the_write_is_never_dispatched() {
    let mut rig = Rig::new(2);
    rig.offer(0, uapi::OP_WRITE);
    rig.step(TagEvent::BufferTaken);
    assert_eq!(rig.step(copied_in(P0, false)), [commit(T0, -libc::EIO)]);
    rig.offer(1, uapi::OP_READ);
    rig.step(TagEvent::BufferTaken);
    rig.step(answered(P1));
    assert_eq!(rig.step(copied_out(P1, false)), [commit(T1, -libc::EIO)]);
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
            [TagEffect::Dispatch { piece: P0, request }]
        );
        let done = rig.step(answered(P0));
        assert_eq!(done, [commit(T0, 0)]);
    }
}

#[test]
fn the_fua_flag_is_passed_with_the_write() {
    let mut rig = Rig::new(1);
    rig.offer(0, uapi::OP_WRITE | uapi::IO_F_FUA);
    rig.step(TagEvent::BufferTaken);
    let dispatched = rig.step(copied_in(P0, true));
    let request = Request::Write {
        offset_bytes: 32_768,
        len_bytes: 8192,
        fua: true,
    };
    assert_eq!(dispatched, [TagEffect::Dispatch { piece: P0, request }]);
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
    rig.offer(0, uapi::OP_READ);
    assert_eq!(rig.offer(1, uapi::OP_FLUSH).len(), 1, "it needs no buffer");
    assert_eq!(rig.start_all(), [(2, 0), (0, 0)]);
}

#[test]
fn small_requests_alternate_with_the_pieces_of_large_ones() {
    let mut rig = Rig::new(8);
    for (tag, blocks) in [(0, 96), (1, 64), (2, 1), (3, 32)] {
        rig.offer_blocks(tag, uapi::OP_READ, blocks);
    }
    let order = [(2, 0), (0, 0), (3, 0), (0, 1), (0, 2), (1, 0), (1, 1)];
    assert_eq!(rig.start_all(), order);
}

#[test]
fn a_device_holds_no_more_buffers_than_it_has_tags() {
    let mut rig = Rig::new(2);
    rig.offer_blocks(0, uapi::OP_READ, 256);
    assert_eq!(rig.start_all(), [(0, 0), (0, 1)]);
    rig.offer(1, uapi::OP_FLUSH);
    rig.step(answered(P1));
    rig.step(answered(P0));
    assert_eq!(rig.tags.next_waiting(), None);
    rig.step(copied_out(P0, true));
    assert_eq!(rig.start_all(), [(0, 2)]);
}

#[test]
fn a_failed_piece_fails_its_request_after_all_other_pieces_have_ended() {
    let mut rig = Rig::new(2);
    rig.offer_blocks(0, uapi::OP_WRITE, 64);
    rig.start_all();
    rig.step(copied_in(P0, true));
    let result = Err(Fault::NoSpace);
    assert_eq!(rig.step(TagEvent::Completed { piece: P0, result }), []);
    let second = Piece { tag: T0, nth: 1 };
    rig.step(copied_in(second, true));
    assert_eq!(rig.step(answered(second)), [commit(T0, -libc::ENOSPC)]);
}

#[test]
fn pieces_cover_their_request_and_never_share_a_block() {
    for offset in (0..=BLOCK_BYTES).step_by(512) {
        for len_bytes in (512..=IO_BYTES_MAX).step_by(512) {
            let read = |at: u32, len_bytes| Request::Read {
                offset_bytes: u64::from(offset + at),
                len_bytes,
            };
            let (whole, mut at) = (read(0, len_bytes), 0_u32);
            assert!(usize::from(whole.piece_count()) <= PIECES_MAX);
            assert_eq!(whole.piece_count() == 1, len_bytes <= PIECE_BYTES_MAX);
            for nth in 0..whole.piece_count() {
                let piece_bytes = whole.piece(nth).payload_bytes();
                assert!((1..=PIECE_BYTES_MAX).contains(&piece_bytes));
                assert!(nth == 0 || (offset + at).is_multiple_of(BLOCK_BYTES));
                assert_eq!(whole.piece(nth), read(at, piece_bytes));
                at += piece_bytes;
            }
            assert_eq!(at, len_bytes);
        }
    }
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
    let done = rig.step(answered(P0));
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
#[should_panic(expected = "should be in state Serving")]
fn an_answer_without_a_request_is_a_bug() {
    Rig::new(1).step(answered(P0));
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
    assert_eq!(dispatched, [TagEffect::Dispatch { piece: P0, request }]);
}

/// A randomized environment. It offers requests, delays buffers, and completes copies and requests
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

    fn choose(&mut self, is_closing: bool) -> Option<TagEvent> {
        let with_driver = |s| matches!(s, TagState::Fetching | TagState::Committing);
        let idle: Vec<_> = (0..4)
            .map(TagIndex)
            .filter(|t| with_driver(self.rig.tags.state(*t)))
            .collect();
        if !idle.is_empty() && self.draw(2) == 0 {
            let tag = idle[self.draw(idle.len())];
            if is_closing {
                return Some(TagEvent::Withdrawn { tag });
            }
            self.offered += 1;
            let op = [uapi::OP_READ, uapi::OP_WRITE, uapi::OP_FLUSH][self.draw(3)];
            let desc = desc(op, 8, [2, 33, 256][self.draw(3)]);
            Some(TagEvent::Offered { tag, desc })
        } else if !self.pending.is_empty() && self.draw(2) == 0 {
            let at = self.draw(self.pending.len());
            Some(self.pending.swap_remove(at))
        } else {
            self.rig.tags.next_waiting().map(|_| TagEvent::BufferTaken)
        }
    }

    fn obey(&mut self, effect: TagEffect) {
        let goes_well = self.draw(8) > 0;
        match effect {
            TagEffect::CopyIn { piece, .. } => self.pending.push(copied_in(piece, goes_well)),
            TagEffect::CopyOut { piece, .. } => self.pending.push(copied_out(piece, goes_well)),
            TagEffect::Dispatch { piece, .. } => {
                let result = if goes_well {
                    Ok(())
                } else {
                    Err(Fault::NoSpace)
                };
                self.pending.push(TagEvent::Completed { piece, result });
            }
            TagEffect::Commit { .. } => self.committed += 1,
            TagEffect::AllWithdrawn => self.finished = true,
            TagEffect::Fetch { .. } | TagEffect::TagFailed { .. } => panic!("{effect:?}"),
        }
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
        for round in 0..800 {
            if let Some(event) = world.choose(round > 400) {
                for effect in world.rig.step(event) {
                    world.obey(effect);
                }
            }
        }
        assert_eq!(world.pending, [], "seed {seed}");
        assert!(world.finished, "seed {seed} did not finish");
        assert_eq!(world.offered, world.committed, "seed {seed}");
    }
}
