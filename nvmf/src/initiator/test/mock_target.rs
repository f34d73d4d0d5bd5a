//! A mock NVMe/TCP target with one blocking thread per connection and one in-memory namespace. Its
//! options cover both legitimate differences between targets and protocol violations.

use crate::proto::cqe::Cqe;
use crate::proto::fabrics::{self, CSTS_READY, ConnectCommand, PropertyCommand, property};
use crate::proto::identify::{ControllerInfo, IdentifyController};
use crate::proto::pdu::{
    C2hData, CommonHeader, Digests, Framing, Header, IcResp, PduKind, R2t, Role, TermReq, digest,
};
use crate::proto::sqe::{Sqe, Transfer, admin, io};
use crate::proto::status::Status;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

#[derive(Clone, Debug)]
pub(super) struct MockOptions {
    pub(super) in_capsule_bytes: u32,
    /// CPDA in dwords, zero-based.
    pub(super) cpda: u8,
    pub(super) maxh2cdata: u32,
    /// The maximum length of one R2T, in bytes.
    pub(super) r2t_bytes: u32,
    /// The maximum length of one C2HData, in bytes.
    pub(super) c2h_bytes: u32,
    /// End reads with the SUCCESS flag.
    pub(super) success_flag: bool,
    /// Stop answering IO commands after this many.
    pub(super) silent_after: u32,
    /// Close both connections instead of answering the IO command with this number.
    pub(super) close_at: u32,
    /// Corrupt the data digest of the IO command with this number, if it is a read.
    pub(super) corrupt_at: u32,
    /// Send these bytes instead of the answer to the first IO.
    pub(super) override_reply: Option<Vec<u8>>,
    /// Send at most this many bytes at a time.
    pub(super) piece_bytes: usize,
    /// Close the connection on receiving an admin command with this opcode.
    pub(super) disconnect_on: Option<u8>,
}

impl Default for MockOptions {
    fn default() -> Self {
        Self {
            in_capsule_bytes: 16384,
            cpda: 0,
            maxh2cdata: 131_072,
            r2t_bytes: 131_072,
            c2h_bytes: 131_072,
            success_flag: true,
            silent_after: u32::MAX,
            close_at: u32::MAX,
            corrupt_at: u32::MAX,
            override_reply: None,
            piece_bytes: usize::MAX,
            disconnect_on: None,
        }
    }
}

#[derive(Default)]
struct Shared {
    blocks: Mutex<BTreeMap<u64, Vec<u8>>>,
    vendor: Mutex<Vec<u8>>,
    opcodes: Mutex<Vec<(u8, [u32; 6])>>,
    terminated: Mutex<Vec<(u16, u32)>>,
    sockets: Mutex<Vec<TcpStream>>,
    ios: AtomicU32,
    events: Mutex<Option<(TcpStream, Framing, u16)>>,
}

pub(super) struct MockTarget {
    pub(super) at: SocketAddr,
    shared: Arc<Shared>,
}

impl MockTarget {
    pub(super) fn start(options: MockOptions) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let shared = Arc::new(Shared::default());
        let model = Self {
            at,
            shared: shared.clone(),
        };
        // The thread runs until the test process exits. It holds nothing that needs cleanup.
        std::thread::spawn(move || {
            for socket in listener.incoming().map_while(Result::ok) {
                socket.set_nodelay(true).unwrap();
                shared
                    .sockets
                    .lock()
                    .unwrap()
                    .push(socket.try_clone().unwrap());
                let peer = Peer::new(socket, options.clone(), shared.clone());
                std::thread::spawn(move || peer.run());
            }
        });
        model
    }

    pub(super) fn kill(&self) {
        for socket in self.shared.sockets.lock().unwrap().drain(..) {
            // This fails if the host closed the connection first.
            socket.shutdown(Shutdown::Both).ok();
        }
    }

    /// Returns the opcodes and dwords of the commands received, except reads and writes.
    pub(super) fn opcodes(&self) -> Vec<(u8, [u32; 6])> {
        self.shared.opcodes.lock().unwrap().clone()
    }

    /// Returns the FES and FEI of each terminate request received.
    pub(super) fn terminated(&self) -> Vec<(u16, u32)> {
        self.shared.terminated.lock().unwrap().clone()
    }

    /// Completes the outstanding event request with a namespace change notice.
    pub(super) fn announce_change(&self) {
        let (mut socket, framing, cid) = self
            .shared
            .events
            .lock()
            .unwrap()
            .take()
            .expect("no event request");
        let cqe = Cqe::new(cid, 0, Status::SUCCESS, 2 | 4 << 16);
        let mut bytes = [0; 132];
        let written = framing.encode(&Header::CapsuleResp(cqe), 0, &mut bytes);
        socket.write_all(&bytes[..written]).unwrap();
    }
}

/// A write whose data is requested by R2T.
struct PendingWrite {
    sqe: Sqe,
    data: Vec<u8>,
    got: usize,
}

struct Peer {
    socket: TcpStream,
    options: MockOptions,
    shared: Arc<Shared>,
    receive: Framing,
    transmit: Framing,
    io_queue: bool,
    wanted: BTreeMap<u16, PendingWrite>,
}

struct Closed;

impl From<std::io::Error> for Closed {
    fn from(_: std::io::Error) -> Self {
        Self
    }
}

impl Peer {
    fn new(socket: TcpStream, options: MockOptions, shared: Arc<Shared>) -> Self {
        Self {
            socket,
            options,
            shared,
            receive: Framing::default(),
            transmit: Framing::default(),
            io_queue: false,
            wanted: BTreeMap::new(),
        }
    }

    fn run(mut self) {
        while self.step().is_ok() {}
        self.socket.shutdown(Shutdown::Both).ok();
    }

    fn step(&mut self) -> Result<(), Closed> {
        let mut bytes = vec![0; 8];
        self.socket.read_exact(&mut bytes)?;
        let common = CommonHeader::read_from_bytes(&bytes).unwrap();
        let layout = self
            .receive
            .check(&common, Role::Host, 1 << 20)
            .expect("host's header");
        bytes.resize(layout.header_bytes as usize, 0);
        self.socket.read_exact(&mut bytes[8..])?;
        let header = Header::decode(self.receive, &layout, &bytes).expect("host's digest");
        let mut data = vec![0; layout.data_bytes as usize];
        self.socket.read_exact(&mut data)?;
        if layout.data_digest {
            let mut trailer = [0; 4];
            self.socket.read_exact(&mut trailer)?;
            assert_eq!(
                u32::from_le_bytes(trailer),
                digest(&data),
                "host's data digest"
            );
        }
        match header {
            Header::IcReq(req) => {
                let digests = Digests::from_wire(req.dgst);
                let mut resp = IcResp::new(digests, self.options.maxh2cdata);
                resp.cpda = self.options.cpda;
                self.send(&Header::IcResp(resp), &[])?;
                self.receive = Framing {
                    digests,
                    pda: self.options.cpda,
                };
                self.transmit = Framing { digests, pda: 0 };
                Ok(())
            }
            Header::CapsuleCmd(sqe) => self.on_command(&sqe, data),
            Header::H2cData { data: header, last } => self.on_data(&header, last, &data),
            Header::H2cTermReq(TermReq { fes, fei, .. }) => {
                self.shared
                    .terminated
                    .lock()
                    .unwrap()
                    .push((fes.get(), fei.get()));
                Err(Closed)
            }
            other => panic!("a host sent {:?}", other.kind()),
        }
    }

    fn send(&mut self, header: &Header, data: &[u8]) -> Result<(), Closed> {
        self.send_with(header, data, 0)
    }

    fn send_with(&mut self, header: &Header, data: &[u8], digest_xor: u32) -> Result<(), Closed> {
        let mut bytes = vec![0; 132];
        let data_bytes = u32::try_from(data.len()).unwrap();
        let written = self.transmit.encode(header, data_bytes, &mut bytes);
        bytes.truncate(written);
        bytes.extend_from_slice(data);
        let digested = header.kind() == PduKind::C2hData;
        if self.transmit.digests.data && digested && !data.is_empty() {
            bytes.extend_from_slice(&(digest(data) ^ digest_xor).to_le_bytes());
        }
        for piece in bytes.chunks(self.options.piece_bytes) {
            self.socket.write_all(piece)?;
        }
        Ok(())
    }

    fn respond(&mut self, sqe: &Sqe, status: Status, result: u64) -> Result<(), Closed> {
        let cqe = Cqe::new(sqe.cid.get(), 0, status, result);
        self.send(&Header::CapsuleResp(cqe), &[])
    }

    fn reply(&mut self, sqe: &Sqe, data: &[u8], digest_xor: u32) -> Result<(), Closed> {
        let chunks = data.len().div_ceil(self.options.c2h_bytes as usize);
        for (i, chunk) in data.chunks(self.options.c2h_bytes as usize).enumerate() {
            let last = i + 1 == chunks;
            let header = C2hData {
                cccid: sqe.cid,
                datao: u32::try_from(i)
                    .unwrap()
                    .wrapping_mul(self.options.c2h_bytes)
                    .into(),
                datal: u32::try_from(chunk.len()).unwrap().into(),
                ..C2hData::new_zeroed()
            };
            let success = last && self.options.success_flag;
            self.send_with(
                &Header::C2hData {
                    data: header,
                    last,
                    success,
                },
                chunk,
                digest_xor,
            )?;
        }
        if self.options.success_flag {
            return Ok(());
        }
        self.respond(sqe, Status::SUCCESS, 0)
    }

    fn on_command(&mut self, sqe: &Sqe, data: Vec<u8>) -> Result<(), Closed> {
        if self.io_queue && sqe.opcode != admin::FABRICS {
            let nth = self.shared.ios.fetch_add(1, SeqCst) + 1;
            if nth > self.options.silent_after {
                return Ok(());
            }
            if nth == self.options.close_at {
                for socket in self.shared.sockets.lock().unwrap().iter() {
                    socket.shutdown(Shutdown::Both).ok();
                }
                return Err(Closed);
            }
            if let Some(bytes) = &self.options.override_reply {
                return Ok(self.socket.write_all(bytes)?);
            }
        }
        let transfer = sqe.sgl.transfer().expect("host's descriptor");
        let to_us = sqe.opcode & 3 == 1 || sqe.opcode == admin::FABRICS;
        match transfer {
            Transfer::Transport { len_bytes } if to_us && len_bytes > 0 => {
                let data = vec![0; len_bytes as usize];
                let ttag = sqe.cid.get() ^ 0x5a5a;
                self.wanted.insert(
                    ttag,
                    PendingWrite {
                        sqe: *sqe,
                        data,
                        got: 0,
                    },
                );
                self.send_r2t(ttag)
            }
            _ => self.execute(sqe, data),
        }
    }

    fn send_r2t(&mut self, ttag: u16) -> Result<(), Closed> {
        let wanted = &self.wanted[&ttag];
        let left = u32::try_from(wanted.data.len() - wanted.got).unwrap();
        let r2t = R2t {
            cccid: wanted.sqe.cid,
            ttag: ttag.into(),
            r2to: u32::try_from(wanted.got).unwrap().into(),
            r2tl: left.min(self.options.r2t_bytes).into(),
            ..R2t::new_zeroed()
        };
        self.send(&Header::R2t(r2t), &[])
    }

    fn on_data(
        &mut self,
        header: &crate::proto::pdu::H2cData,
        last: bool,
        data: &[u8],
    ) -> Result<(), Closed> {
        let ttag = header.ttag.get();
        let wanted = self.wanted.get_mut(&ttag).expect("host's TTAG");
        assert_eq!(header.cccid, wanted.sqe.cid);
        assert_eq!(header.datao.get() as usize, wanted.got);
        assert_eq!(header.datal.get() as usize, data.len());
        assert!(header.datal.get() <= self.options.maxh2cdata);
        wanted.data[wanted.got..wanted.got + data.len()].copy_from_slice(data);
        wanted.got += data.len();
        let whole = wanted.got == wanted.data.len();
        let r2t_done = whole || wanted.got.is_multiple_of(self.options.r2t_bytes as usize);
        assert_eq!(last, r2t_done, "LAST on the last PDU of an R2T");
        if whole {
            let PendingWrite { sqe, data, .. } = self.wanted.remove(&ttag).unwrap();
            self.execute(&sqe, data)
        } else if r2t_done {
            self.send_r2t(ttag)
        } else {
            Ok(())
        }
    }

    fn execute(&mut self, sqe: &Sqe, data: Vec<u8>) -> Result<(), Closed> {
        if sqe.opcode == admin::FABRICS {
            return self.on_fabrics(sqe, &data);
        }
        if self.io_queue {
            self.on_io(sqe, &data)
        } else {
            self.on_admin(sqe, data)
        }
    }

    fn on_fabrics(&mut self, sqe: &Sqe, data: &[u8]) -> Result<(), Closed> {
        let result = match fabrics::fctype(sqe) {
            fabrics::FCTYPE_CONNECT => {
                assert_eq!(data.len(), 1024);
                let connect = ConnectCommand::of(sqe);
                assert_eq!(connect.cattr, fabrics::CATTR_NO_FLOW_CONTROL);
                self.io_queue = connect.qid.get() == 1;
                3
            }
            fabrics::FCTYPE_PROPERTY_GET => match PropertyCommand::of(sqe).offset.get() {
                property::CAP => fabrics::capabilities(128, 15),
                property::CSTS => u64::from(CSTS_READY),
                other => panic!("property {other:#x}"),
            },
            _ => 0,
        };
        self.respond(sqe, Status::SUCCESS, result)
    }

    fn on_admin(&mut self, sqe: &Sqe, data: Vec<u8>) -> Result<(), Closed> {
        if self.options.disconnect_on == Some(sqe.opcode) {
            return Err(Closed);
        }
        self.shared
            .opcodes
            .lock()
            .unwrap()
            .push((sqe.opcode, sqe.cdws()));
        match sqe.opcode {
            admin::IDENTIFY => {
                let identify = IdentifyController::new(&ControllerInfo {
                    cntlid: 3,
                    discovery: false,
                    subnqn: super::NQN,
                    serial: "model",
                    firmware: "0",
                    mdts: 5,
                    in_capsule_bytes: self.options.in_capsule_bytes,
                    queue_depth: 128,
                    namespaces_max: 4,
                });
                self.reply(sqe, identify.as_bytes(), 0)
            }
            admin::GET_LOG_PAGE => self.reply(sqe, &[0; 4096], 0),
            admin::ASYNC_EVENT => {
                let socket = self.socket.try_clone()?;
                let waiting = (socket, self.transmit, sqe.cid.get());
                *self.shared.events.lock().unwrap() = Some(waiting);
                Ok(())
            }
            0xc1 => {
                *self.shared.vendor.lock().unwrap() = data;
                self.respond(sqe, Status::SUCCESS, 0x1122_3344_5566_7788)
            }
            0xc2 => {
                let data = self.shared.vendor.lock().unwrap().clone();
                self.reply(sqe, &data, 0)
            }
            0xc4 => self.respond(sqe, Status::NOT_OPEN, 0),
            _ => self.respond(sqe, Status::SUCCESS, 0),
        }
    }

    fn on_io(&mut self, sqe: &Sqe, data: &[u8]) -> Result<(), Closed> {
        let range = sqe.slba()..sqe.slba() + u64::from(sqe.blocks());
        match sqe.opcode {
            io::READ => {
                let mut out = Vec::new();
                for lba in range {
                    let blocks = self.shared.blocks.lock().unwrap();
                    out.extend(blocks.get(&lba).cloned().unwrap_or_else(|| vec![0; 4096]));
                }
                let nth = self.shared.ios.load(SeqCst);
                self.reply(sqe, &out, u32::from(nth == self.options.corrupt_at))
            }
            io::WRITE => {
                for (lba, block) in range.zip(data.chunks(4096)) {
                    self.shared
                        .blocks
                        .lock()
                        .unwrap()
                        .insert(lba, block.to_vec());
                }
                self.respond(sqe, Status::SUCCESS, 0)
            }
            io::WRITE_ZEROES => {
                self.shared
                    .opcodes
                    .lock()
                    .unwrap()
                    .push((sqe.opcode, sqe.cdws()));
                for lba in range {
                    self.shared.blocks.lock().unwrap().remove(&lba);
                }
                self.respond(sqe, Status::SUCCESS, 0)
            }
            io::DATASET_MANAGEMENT => {
                self.shared
                    .opcodes
                    .lock()
                    .unwrap()
                    .push((sqe.opcode, sqe.cdws()));
                for range in data.chunks(16) {
                    let blocks = u32::from_le_bytes(range[4..8].try_into().unwrap());
                    let slba = u64::from_le_bytes(range[8..].try_into().unwrap());
                    for lba in slba..slba + u64::from(blocks) {
                        self.shared.blocks.lock().unwrap().remove(&lba);
                    }
                }
                self.respond(sqe, Status::SUCCESS, 0)
            }
            opcode => {
                self.shared
                    .opcodes
                    .lock()
                    .unwrap()
                    .push((opcode, sqe.cdws()));
                self.respond(sqe, Status::SUCCESS, 0)
            }
        }
    }
}
