//! Decides which operation runs next on a kernel block device. It does no IO.
//!
//! The connection is kept up independently of the other operations, because each of them can wait for the device's IO.
//! Those run one at a time.

const PAUSE_MS_MIN: u64 = 20;
const PAUSE_MS_MAX: u64 = 1000;

/// What the caller must do. Every action but `Report` ends in the [`Event`] that its comment names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Create the device, or reconnect it if it exists, and serve the connection: `Connected`, `Closed` or `Lost`.
    Connect,
    /// `PauseEnded`.
    Pause {
        ms: u64,
    },
    /// `Configured`.
    Configure,
    /// `Resized`.
    Resize {
        size_bytes: u64,
    },
    /// `Stopped`.
    Stop,
    Report(Report),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Connected,
    /// The device exists and has no connection. No request of an earlier connection is in progress.
    Closed,
    /// The device could not be created, or has been disconnected.
    Lost(String),
    PauseEnded,
    /// An error means that the device was disconnected, because it could not be configured.
    Configured(Result<(), String>),
    Resized(Result<(), String>),
    Stopped(Result<(), String>),
}

/// A result for the owner of the device. After `Gone` or `Failed`, no action is in progress and none follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    Live,
    Grown,
    NotGrown(String),
    StopRefused(String),
    Gone,
    Failed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Down,
    Connecting,
    Up,
    Closed,
    Pausing,
}

#[derive(Clone, Debug)]
pub struct Lifecycle {
    link: Link,
    pause_ms: u64,
    exists: bool,
    is_configured: bool,
    /// The `Configure`, `Resize` or `Stop` that is in progress.
    operation: Option<Action>,
    size_bytes: u64,
    wanted_bytes: Option<u64>,
    is_stop_wanted: bool,
    /// The final report, once the device no longer exists.
    end: Option<Report>,
}

impl Lifecycle {
    /// Begins with a device of this size, which is yet to be created or reconnected.
    pub const fn new(size_bytes: u64) -> Self {
        Self {
            link: Link::Down,
            pause_ms: PAUSE_MS_MIN,
            exists: false,
            is_configured: false,
            operation: None,
            size_bytes,
            wanted_bytes: None,
            is_stop_wanted: false,
            end: None,
        }
    }

    pub fn grow(&mut self, size_bytes: u64) {
        if size_bytes > self.size_bytes {
            self.wanted_bytes = self.wanted_bytes.max(Some(size_bytes));
        }
    }

    pub const fn stop(&mut self) {
        self.is_stop_wanted = true;
    }

    pub fn on_event(&mut self, event: Event) -> Option<Report> {
        match event {
            Event::Connected => {
                (self.link, self.exists, self.pause_ms) = (Link::Up, true, PAUSE_MS_MIN)
            }
            Event::Closed => (self.link, self.exists) = (Link::Closed, true),
            Event::PauseEnded => self.link = Link::Down,
            Event::Lost(reason) => {
                self.link = Link::Down;
                self.end.get_or_insert(Report::Failed(reason));
            }
            Event::Configured(Err(reason)) => {
                (self.operation, self.end) = (None, Some(Report::Failed(reason)))
            }
            Event::Configured(Ok(())) => {
                (self.operation, self.is_configured) = (None, true);
                return self.end.is_none().then_some(Report::Live);
            }
            Event::Resized(result) => return Some(self.on_resized(result)),
            Event::Stopped(Ok(())) => (self.operation, self.end) = (None, Some(Report::Gone)),
            Event::Stopped(Err(reason)) => {
                (self.operation, self.is_stop_wanted) = (None, false);
                return Some(Report::StopRefused(reason));
            }
        }
        None
    }

    fn on_resized(&mut self, result: Result<(), String>) -> Report {
        let Some(Action::Resize { size_bytes }) = self.operation.take() else {
            unreachable!("no resize is in progress")
        };
        if let Err(reason) = result {
            return Report::NotGrown(reason);
        }
        self.size_bytes = size_bytes;
        self.wanted_bytes.take_if(|wanted| *wanted <= size_bytes);
        Report::Grown
    }

    /// Returns the next action, if one is due.
    pub fn next_action(&mut self) -> Option<Action> {
        if let Some(end) = &self.end {
            let is_idle =
                self.operation.is_none() && matches!(self.link, Link::Down | Link::Closed);
            return is_idle.then(|| Action::Report(end.clone()));
        }
        match self.link {
            Link::Down => {
                self.link = Link::Connecting;
                Some(Action::Connect)
            }
            Link::Closed => {
                let ms = self.pause_ms;
                (self.link, self.pause_ms) = (Link::Pausing, (2 * ms).min(PAUSE_MS_MAX));
                Some(Action::Pause { ms })
            }
            _ if self.operation.is_some() => None,
            Link::Connecting | Link::Up | Link::Pausing => {
                self.operation = self.next_operation();
                self.operation.clone()
            }
        }
    }

    fn next_operation(&mut self) -> Option<Action> {
        let is_up = self.link == Link::Up;
        if is_up && !self.is_configured {
            return Some(Action::Configure);
        }
        if self.exists && self.is_stop_wanted {
            return Some(Action::Stop);
        }
        let size_bytes = self.wanted_bytes.take_if(|_| is_up)?;
        Some(Action::Resize { size_bytes })
    }
}

#[cfg(test)]
mod test;
