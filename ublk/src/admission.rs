//! Makes the requests of a device wait, without a buffer, until its owner admits them.

use crate::device::{Device, UblkEvent};
use crate::request_path::Request;
use reactor::{Completion, Driver};
use std::collections::VecDeque;

/// Holds back the completions that deliver refused requests, so a stop of the device waits for those requests.
#[derive(Debug, Default)]
pub struct AdmissionQueue {
    /// Oldest first, and at most one for each tag.
    waiting: VecDeque<(Request, Completion)>,
}

impl AdmissionQueue {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Passes a completion to the device, unless it delivers a request that must wait. Only a flush may pass a request
    /// that is waiting.
    pub fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        device: &mut Device,
        completion: Completion,
        out: &mut Vec<UblkEvent>,
        admit: impl FnOnce(&mut dyn Driver, Request) -> bool,
    ) {
        if let Some(request) = device.peek_request(&completion) {
            let may_ask = self.waiting.is_empty() || request == Request::Flush;
            if !(may_ask && admit(io, request)) {
                return self.waiting.push_back((request, completion));
            }
        }
        device.on_completion(io, completion, out);
    }

    /// Starts the waiting requests in order, until `admit` refuses one.
    pub fn start_admitted(
        &mut self,
        io: &mut dyn Driver,
        device: &mut Device,
        out: &mut Vec<UblkEvent>,
        mut admit: impl FnMut(&mut dyn Driver, Request) -> bool,
    ) {
        while let Some(&(request, _)) = self.waiting.front()
            && admit(io, request)
        {
            let (_, completion) = self.waiting.pop_front().expect("just seen");
            device.on_completion(io, completion, out);
        }
    }
}
