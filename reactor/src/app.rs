//! The `App` trait: the callbacks through which a reactor's event loop drives a program.

use crate::driver::{Completion, Driver};

/// The data path of a program. It routes each completion to a shell according to its
/// [`crate::Token`].
///
/// The same `App` runs under every driver. It is called from one thread only and never re-entered.
pub trait App {
    /// Handles one completion. The app submits new work through `io`.
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion);

    /// Runs at the end of each iteration of the event loop, after all its completions. The
    /// app sends the data queued for each socket here, in one `Op::Send` per socket, so that a
    /// batch of replies costs one call.
    fn on_iteration_end(&mut self, io: &mut dyn Driver);

    /// Returns true once the app wants its event loop to end. The driver then drains the ops in
    /// flight.
    fn is_finished(&self) -> bool;
}
