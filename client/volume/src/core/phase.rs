//! The phases of an attachment, from attach to detach.

/// ```text
/// New --> Attaching --> Serving --> Detaching --> Ended
///             |            |            |           ^
///             |            +--> Failed -+-----------|
///             +--------------------------------------
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    New,
    Attaching,
    Serving,
    Detaching,
    Failed,
    Ended,
}
