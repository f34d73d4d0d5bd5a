//! The NBD client that the server's tests use. It spells out the protocol's numbers instead of importing the server's
//! constants, so that the tests detect a wrong constant.

use super::rig::Rig;
use crate::Transport;
use crate::proto::Fields;

pub(super) const READ: u16 = 0;
pub(super) const WRITE: u16 = 1;
pub(super) const DISC: u16 = 2;
pub(super) const FLUSH: u16 = 3;
pub(super) const TRIM: u16 = 4;
pub(super) const WRITE_ZEROES: u16 = 6;
pub(super) const BLOCK_STATUS: u16 = 7;

pub(super) const CLIENT_FLAGS: [u8; 4] = [0, 0, 0, 3];

pub(super) fn string(text: &str) -> Vec<u8> {
    [
        &u32::try_from(text.len()).unwrap().to_be_bytes(),
        text.as_bytes(),
    ]
    .concat()
}

pub(super) fn option(number: u32, data: &[u8]) -> Vec<u8> {
    let len = u32::try_from(data.len()).unwrap();
    [
        b"IHAVEOPT",
        &number.to_be_bytes()[..],
        &len.to_be_bytes(),
        data,
    ]
    .concat()
}

pub(super) fn go(name: &str) -> Vec<u8> {
    option(7, &[string(name), vec![0, 0]].concat())
}

pub(super) fn select_allocation(name: &str) -> Vec<u8> {
    option(
        10,
        &[string(name), vec![0, 0, 0, 1], string("base:allocation")].concat(),
    )
}

/// Encodes the client's side of a complete handshake.
pub(super) fn hello(name: &str, structured: bool) -> Vec<u8> {
    let extensions = [option(8, &[]), select_allocation(name)].concat();
    [
        &CLIENT_FLAGS[..],
        if structured { &extensions[..] } else { &[] },
        &go(name),
    ]
    .concat()
}

pub(super) fn request(kind: u16, flags: u16, cookie: u64, offset: u64, len: u32) -> Vec<u8> {
    let (flags, kind) = (flags.to_be_bytes(), kind.to_be_bytes());
    [
        &[0x25, 0x60, 0x95, 0x13][..],
        &flags,
        &kind,
        &cookie.to_be_bytes(),
        &offset.to_be_bytes(),
        &len.to_be_bytes(),
    ]
    .concat()
}

pub(super) fn write(cookie: u64, offset: u64, data: &[u8]) -> Vec<u8> {
    [
        &request(WRITE, 0, cookie, offset, data.len().try_into().unwrap()),
        data,
    ]
    .concat()
}

/// A complete reply, either simple or assembled from its chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) cookie: u64,
    pub(super) error: u32,
    pub(super) data: Vec<u8>,
    /// The length and the state of each extent.
    pub(super) extents: Vec<(u32, u32)>,
}

impl Rig {
    pub(super) fn send(&mut self, socket: usize, bytes: &[u8]) {
        self.io.sockets[socket].to_server.extend(bytes);
    }

    pub(super) fn take(&mut self, socket: usize) -> Vec<u8> {
        std::mem::take(&mut self.io.sockets[socket].to_client).into()
    }

    pub(super) fn is_closed(&self, socket: usize) -> bool {
        self.io.sockets[socket].server_closed
    }

    /// Connects, and reads the greeting.
    pub(super) fn greet(&mut self, transport: Transport) -> usize {
        let socket = self.dial(transport);
        self.run();
        assert_eq!(self.take(socket), b"NBDMAGICIHAVEOPT\0\x03");
        socket
    }

    /// Sends options, and returns the type and the data of each reply.
    pub(super) fn negotiate(&mut self, socket: usize, bytes: &[u8]) -> Vec<(u32, Vec<u8>)> {
        self.send(socket, bytes);
        self.run();
        let received = self.take(socket);
        let mut fields = Fields(&received);
        let replies = std::iter::from_fn(|| {
            assert_eq!(fields.u64()?, 0x0003_e889_0455_65a9);
            let (_option, kind) = (fields.u32(), fields.u32().unwrap());
            Some((kind, fields.string().unwrap().to_vec()))
        });
        replies.collect()
    }

    /// Connects to an export. Returns the server's message if it refuses the client.
    pub(super) fn try_open(&mut self, name: &str, structured: bool) -> Result<usize, String> {
        let socket = self.greet(if name == "remote" {
            Transport::Tcp
        } else {
            Transport::Unix
        });
        match self
            .negotiate(socket, &hello(name, structured))
            .pop()
            .unwrap()
        {
            (1, _) => Ok(socket),
            (_, message) => Err(String::from_utf8(message).unwrap()),
        }
    }

    pub(super) fn open(&mut self, name: &str, structured: bool) -> usize {
        self.try_open(name, structured).unwrap()
    }

    /// Parses everything that the client has received. `read` returns offset and length if a cookie is that of a read.
    pub(super) fn replies(
        &mut self,
        socket: usize,
        read: impl Fn(u64) -> Option<(u64, u32)>,
    ) -> Vec<Reply> {
        let received = self.take(socket);
        let mut fields = Fields(&received);
        let (mut replies, mut reply) = (Vec::new(), Reply::default());
        while let Some(magic) = fields.u32() {
            let is_done = match magic {
                0x6744_6698 => {
                    (reply.error, reply.cookie) = (fields.u32().unwrap(), fields.u64().unwrap());
                    let len = read(reply.cookie)
                        .filter(|_| reply.error == 0)
                        .map_or(0, |(_, len)| len);
                    reply.data = fields.bytes(len as usize).unwrap().to_vec();
                    true
                }
                0x668e_33ef => reply.add_chunk(&mut fields, &read),
                other => panic!("magic {other:#x}"),
            };
            if is_done {
                replies.push(std::mem::take(&mut reply));
            }
        }
        assert_eq!(reply, Reply::default(), "a reply is unfinished");
        replies
    }

    /// Sends one request, lets the backend serve it, and returns the reply.
    pub(super) fn call(&mut self, socket: usize, bytes: &[u8]) -> Reply {
        self.send(socket, bytes);
        self.serve();
        let mut header = Fields(&bytes[6..]);
        let (kind, cookie) = (header.u16().unwrap(), header.u64().unwrap());
        let read = header.u64().zip(header.u32()).filter(|_| kind == READ);
        let [reply] = self.replies(socket, |_| read).try_into().unwrap();
        assert_eq!(reply.cookie, cookie);
        reply
    }
}

impl Reply {
    /// Parses one chunk of a structured reply. Returns whether it was the last.
    fn add_chunk(
        &mut self,
        fields: &mut Fields<'_>,
        read: &impl Fn(u64) -> Option<(u64, u32)>,
    ) -> bool {
        let (flags, kind) = (fields.u16().unwrap(), fields.u16().unwrap());
        self.cookie = fields.u64().unwrap();
        let mut payload = Fields(fields.string().unwrap());
        match kind {
            1 => {
                let (offset, _) = read(self.cookie).unwrap();
                assert_eq!(payload.u64().unwrap(), offset + self.data.len() as u64);
                self.data.extend(payload.0);
            }
            5 => {
                assert_eq!(payload.u32(), Some(1));
                self.extents
                    .extend(std::iter::from_fn(|| payload.u32().zip(payload.u32())));
            }
            0x8001 => self.error = payload.u32().unwrap(),
            other => panic!("chunk type {other}"),
        }
        flags == 1
    }
}
