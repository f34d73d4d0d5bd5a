//! Tests of the lifecycle of a kernel block device, by examples and in every order of events.

use super::*;

fn live() -> Lifecycle {
    let mut device = Lifecycle::new(1);
    assert_eq!(device.next_action(), Some(Action::Connect));
    device.on_event(Event::Connected);
    assert_eq!(device.next_action(), Some(Action::Configure));
    assert_eq!(
        device.on_event(Event::Configured(Ok(()))),
        Some(Report::Live)
    );
    assert_eq!(device.next_action(), None);
    device
}

#[test]
fn a_resize_is_not_repeated() {
    let mut device = live();
    device.grow(2);
    assert_eq!(device.next_action(), Some(Action::Resize { size_bytes: 2 }));
    device.grow(2);
    assert_eq!(device.on_event(Event::Resized(Ok(()))), Some(Report::Grown));
    assert_eq!(device.next_action(), None);
}

#[test]
fn a_device_that_its_own_stop_has_disconnected_is_gone_and_has_not_failed() {
    let mut device = live();
    device.stop();
    assert_eq!(device.next_action(), Some(Action::Stop));
    device.on_event(Event::Closed);
    assert_eq!(
        device.next_action(),
        Some(Action::Pause { ms: PAUSE_MS_MIN })
    );
    device.on_event(Event::PauseEnded);
    assert_eq!(device.next_action(), Some(Action::Connect));
    device.on_event(Event::Lost("disconnected".to_owned()));
    assert_eq!(device.next_action(), None);
    device.on_event(Event::Stopped(Ok(())));
    assert_eq!(device.next_action(), Some(Action::Report(Report::Gone)));
}

/// A lifecycle with the actions that it has in progress.
#[derive(Clone, Debug)]
struct World {
    device: Lifecycle,
    running: Vec<Action>,
    is_connected: bool,
    is_removed: bool,
}

fn results_of(action: &Action) -> Vec<Event> {
    let results = [Ok(()), Err(String::new())];
    match action {
        Action::Connect => vec![Event::Connected, Event::Closed, Event::Lost(String::new())],
        Action::Pause { .. } => vec![Event::PauseEnded],
        Action::Configure => results.map(Event::Configured).into(),
        Action::Resize { .. } => results.map(Event::Resized).into(),
        Action::Stop => results.map(Event::Stopped).into(),
        Action::Report(_) => unreachable!("a report has no result"),
    }
}

impl World {
    /// Checks every continuation of up to `depth` events, and returns how many of them end the device.
    fn explore(mut self, depth: u32) -> u32 {
        while let Some(action) = self.device.next_action() {
            if let Action::Report(_) = action {
                assert!(self.is_removed && !self.is_connected && self.running.is_empty());
                return 1;
            }
            let needs_io = matches!(action, Action::Configure | Action::Resize { .. });
            assert!(
                !self.is_removed && (self.is_connected || !needs_io),
                "{self:?}"
            );
            self.running.push(action);
        }
        let is_link = |action: &&Action| matches!(action, Action::Connect | Action::Pause { .. });
        let connecting = self.running.iter().filter(is_link).count();
        let links = connecting + usize::from(self.is_connected);
        let operations = self.running.len() - connecting;
        assert!(operations <= 1, "{self:?}");
        assert!(
            links == 1 || (self.is_removed && (links, operations) == (0, 1)),
            "{self:?}"
        );
        let Some(depth) = depth.checked_sub(1) else {
            return 0;
        };
        self.successors()
            .into_iter()
            .map(|next| next.explore(depth))
            .sum()
    }

    fn successors(&self) -> Vec<Self> {
        let [mut stopped, mut grown] = [self.clone(), self.clone()];
        stopped.device.stop();
        grown.device.grow(self.device.size_bytes + 1);
        let mut all = vec![stopped, grown];
        all.extend(self.is_connected.then(|| self.after(Event::Closed)));
        for (index, action) in self.running.iter().enumerate() {
            for event in results_of(action) {
                let mut next = self.after(event);
                next.running.remove(index);
                all.push(next);
            }
        }
        all
    }

    fn after(&self, event: Event) -> Self {
        let mut next = self.clone();
        next.is_connected =
            event == Event::Connected || (self.is_connected && event != Event::Closed);
        next.is_removed |= matches!(
            event,
            Event::Lost(_) | Event::Configured(Err(_)) | Event::Stopped(Ok(()))
        );
        next.device.on_event(event);
        next
    }
}

#[test]
fn in_every_order_a_device_keeps_one_connection_and_ends_with_nothing_in_progress() {
    let world = World {
        device: Lifecycle::new(1),
        running: Vec::new(),
        is_connected: false,
        is_removed: false,
    };
    assert!(world.explore(8) > 1000);
}
