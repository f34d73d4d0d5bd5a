//! Flushes and reports the overwrites of guessed blocks (rule Q7).

use super::{AttachedVolumes, GUESSES_TIMER, Notice};
use crate::core::overwritten_guesses::OverwrittenGuesses;
use crate::front_end::FrontEnd;
use control_state::{HeadGuesses, VolumeChange};
use reactor::Driver;
use shardmap::units::{Moment, VolumeId};

/// The pause before a flush, which limits the commits of metad.
const PAUSE_MS: u64 = 2_000;

impl<F: FrontEnd> AttachedVolumes<F> {
    pub(super) fn track_guesses(&mut self, volume: VolumeId, listed: &HeadGuesses) {
        if listed.ranges.is_empty() || !self.has_attachment(volume) {
            self.gate.guesses.remove(&volume);
        } else {
            self.gate
                .guesses
                .insert(volume, OverwrittenGuesses::new(listed));
        }
    }

    #[inline]
    pub(super) fn note_overwrite(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        id: u64,
        succeeded: bool,
    ) {
        if let Some(guesses) = self.gate.guesses.get_mut(&volume) {
            guesses.on_done(id, succeeded);
            self.arm_guesses_timer(io, volume);
        }
    }

    fn arm_guesses_timer(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        if !self.is_guesses_timer_armed && self.gate.guesses[&volume].needs_flush() {
            self.is_guesses_timer_armed = true;
            let at = Moment(io.now_ns()).plus_ms(PAUSE_MS);
            io.arm(self.volumes().caller_token(GUESSES_TIMER), at.0);
        }
    }

    pub(super) fn on_guesses_timer(&mut self, io: &mut dyn Driver) {
        self.is_guesses_timer_armed = false;
        for volume in Vec::from_iter(self.gate.guesses.keys().copied()) {
            self.flush_overwrites(io, volume);
        }
    }

    pub(super) fn flush_overwrites(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        let guesses = self.gate.guesses.get_mut(&volume);
        if let Some(number) = guesses.and_then(OverwrittenGuesses::begin_flush) {
            self.volumes_mut().sync(io, volume, number);
        }
    }

    pub(super) fn report_overwrites(&mut self, io: &mut dyn Driver, volume: VolumeId, number: u64) {
        let guesses = self.gate.guesses.get_mut(&volume);
        if let Some(remaining) = guesses.and_then(|it| it.on_flushed(number))
            && let Some(epoch) = self.volumes().status(volume).map(|it| it.epoch)
        {
            let change = VolumeChange::GuessesOverwritten { epoch, remaining };
            self.notices
                .push(Notice::GuessesOverwritten(volume, Box::new(change)));
            self.arm_guesses_timer(io, volume);
        }
    }
}
