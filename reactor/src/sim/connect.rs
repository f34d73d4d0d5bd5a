//! Simulated TCP connection setup: connect, the listen backlog and accept.

use super::net::{End, Link, LinkEnd, Side};
use super::state::{Action, HandleKind, SimHandle, State, Syn, slot};
use crate::driver::{Done, Handle};
use crate::error::Errno;
use crate::slab::Key;
use std::net::SocketAddr;

/// The maximum number of connections that wait to be accepted.
const BACKLOG: usize = 1024;
/// The wait for an answer to the first SYN. It doubles with each further SYN.
const SYN_TIMEOUT_NS: u64 = 1_000_000_000;
/// The default of Linux's `tcp_syn_retries`. A connection attempt to a powered-off node fails after 127 s.
const SYN_RETRIES: u32 = 6;

impl State {
    /// Sends a SYN. Its answer determines the result of the op.
    pub(super) fn connect(&mut self, node: usize, key: Key, to: SocketAddr) {
        let ip = if to.ip().is_loopback() {
            to.ip()
        } else {
            Self::ip(node)
        };
        let port = self.free_port(node);
        let incarnation = self.nodes[node].incarnation;
        let at_ns = self.now_ns + self.latency_ns();
        let from = SocketAddr::new(ip, port);
        let syn = Syn {
            node,
            incarnation,
            key,
            from,
            to,
            retries: 0,
        };
        self.schedule(at_ns, Action::Syn(syn));
    }

    pub(super) fn free_port(&mut self, node: usize) -> u16 {
        let it = &mut self.nodes[node];
        it.next_port = it.next_port.checked_add(1).unwrap_or(40_000);
        it.next_port
    }

    pub(super) fn on_syn(&mut self, syn: Syn) {
        let Syn {
            node,
            incarnation,
            key,
            from,
            to,
            retries,
        } = syn;
        let is_wanted = self.is_alive(node, incarnation) && self.pending_op(node, key).is_some();
        if retries > 0 && !is_wanted {
            return;
        }
        if retries > SYN_RETRIES {
            return self.answer_syn(node, incarnation, key, Err(Errno(libc::ETIMEDOUT)));
        }
        let Some(target) = self.node_at(node, to.ip()) else {
            return self.answer_syn(node, incarnation, key, Err(Errno::CONNECTION_REFUSED));
        };
        if self.partitions.contains(&(node, target)) {
            return self.held.push(((node, target), Action::Syn(syn)));
        }
        if self.nodes[target].powered_off {
            let next = Syn {
                retries: retries + 1,
                ..syn
            };
            return self.schedule(self.now_ns + (SYN_TIMEOUT_NS << retries), Action::Syn(next));
        }
        let Some(listener) = self.listener(target, to.port()) else {
            return self.answer_syn(node, incarnation, key, Err(Errno::CONNECTION_REFUSED));
        };
        let id = self.next_link;
        self.next_link += 1;
        let link = Link {
            client: Side::new(node),
            server: Side::new(target),
            client_address: from,
            server_address: to,
        };
        self.links.insert(id, link);
        let open = self.nodes[target]
            .handles
            .get_mut(slot(listener))
            .expect("just found");
        let HandleKind::Listener { backlog, .. } = &mut open.kind else {
            unreachable!("a listener")
        };
        backlog.push_back(id);
        self.serve_accepts(target, listener);
        self.answer_syn(node, incarnation, key, Ok(id));
    }

    fn answer_syn(&mut self, node: usize, incarnation: u32, key: Key, link: Result<u64, Errno>) {
        let at_ns = self.now_ns + self.latency_ns();
        if let Some(side) = link.ok().and_then(|link| {
            self.side(LinkEnd {
                link,
                end: End::Client,
            })
        }) {
            // Data that the accepting end sends in the meantime arrives after the answer.
            side.last_arrival_ns = at_ns;
        }
        self.schedule(
            at_ns,
            Action::SynAnswer {
                node,
                incarnation,
                key,
                link,
            },
        );
    }

    fn listener(&self, node: usize, port: u16) -> Option<Handle> {
        let found = self.nodes[node].handles.iter().find(|(_, open)| {
            let HandleKind::Listener {
                port: bound,
                backlog,
                ..
            } = &open.kind
            else {
                return false;
            };
            *bound == port && backlog.len() < BACKLOG && open.closing.is_none()
        });
        found.map(|(key, _)| Handle {
            index: key.index,
            generation: key.generation,
        })
    }

    pub(super) fn on_syn_answer(
        &mut self,
        node: usize,
        incarnation: u32,
        key: Key,
        link: Result<u64, Errno>,
    ) {
        let wanted = self.is_alive(node, incarnation) && self.pending_op(node, key).is_some();
        match link.map(|link| LinkEnd {
            link,
            end: End::Client,
        }) {
            Ok(near) if wanted => {
                let link = &self.links[&near.link];
                let (local, peer) = (link.client_address, link.server_address);
                let result = self.add_socket(node, near, local, peer);
                self.set_result(node, key, result);
            }
            Ok(near) => self.close_end(near, true),
            Err(errno) if wanted => self.set_result(node, key, Err(errno)),
            Err(_) => {}
        }
    }

    fn add_socket(
        &mut self,
        node: usize,
        end: LinkEnd,
        local: SocketAddr,
        peer: SocketAddr,
    ) -> Result<Done, Errno> {
        let open = SimHandle {
            kind: HandleKind::Socket(end),
            local: Some(local),
            in_flight: 0,
            closing: None,
            exclusive: false,
        };
        match self.nodes[node].handles.insert(open) {
            Ok(key) => Ok(Done::Socket {
                handle: Handle {
                    index: key.index,
                    generation: key.generation,
                },
                peer,
            }),
            Err(_) => {
                self.close_end(end, true);
                Err(Errno::TOO_MANY_HANDLES)
            }
        }
    }

    pub(super) fn serve_accepts(&mut self, node: usize, listener: Handle) {
        loop {
            let open = self.nodes[node]
                .handles
                .get_mut(slot(listener))
                .expect("sim: open");
            let HandleKind::Listener {
                backlog, accepts, ..
            } = &mut open.kind
            else {
                unreachable!("checked at submission")
            };
            if backlog.is_empty() || accepts.is_empty() {
                return;
            }
            let (link, key) = (backlog.pop_front(), accepts.pop_front());
            let (link, key) = (link.expect("not empty"), key.expect("not empty"));
            let addresses = self
                .links
                .get(&link)
                .map(|l| (l.server_address, l.client_address));
            let (local, peer) = addresses.expect("sim: links in a backlog exist");
            let end = LinkEnd {
                link,
                end: End::Server,
            };
            let result = self.add_socket(node, end, local, peer);
            self.set_result(node, key, result);
        }
    }
}
