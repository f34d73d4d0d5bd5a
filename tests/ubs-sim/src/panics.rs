//! Captures the source location of a panic in a simulated process, so that the simulator can report the failure with
//! its seed.

use std::cell::RefCell;

thread_local! {
    static PANIC_LOCATION: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Silences the panic hook. Panics of simulated processes are findings, which are reported with their seed.
pub(crate) fn silence_panics() {
    std::panic::set_hook(Box::new(|info| {
        let location = info.location().map(ToString::to_string);
        PANIC_LOCATION.with_borrow_mut(|kept| *kept = location.unwrap_or_default());
    }));
}

/// Takes the source location of this thread's last panic.
pub(crate) fn take_panic_location() -> String {
    PANIC_LOCATION.with_borrow_mut(std::mem::take)
}
