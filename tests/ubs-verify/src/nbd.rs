//! A synchronous client of an NBD export on a Unix socket. Each connection carries one request at a time.

use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use shardmap::units::BlockRange;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Mutex;

pub(crate) const URI_PREFIX: &str = "nbd+unix:///";

/// The greeting of a server that offers the fixed newstyle handshake without padding.
const GREETING: [u8; 18] = *b"NBDMAGICIHAVEOPT\0\x03";
/// Accepts that offer, and begins the option `EXPORT_NAME`.
const SELECT_EXPORT: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x01";
const FLAG_CAN_MULTI_CONN: u16 = 1 << 8;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
const COOKIE: [u8; 8] = *b"verifier";

/// The flags of a request in the upper half, and its type in the lower half.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    Read = 0,
    Write = 1,
    Flush = 3,
    WriteZeroes = 6,
    WriteFua = 0x1_0001,
}

#[derive(Debug)]
pub(crate) struct Export {
    idle: Mutex<Vec<UnixStream>>,
    pub(crate) size_bytes: u64,
}

fn receive<const N: usize>(stream: &mut UnixStream) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Selects an export, and returns its size.
fn handshake(stream: &mut UnixStream, name: &str) -> Result<u64> {
    ensure!(
        receive::<18>(stream)? == GREETING,
        "the server does not offer NBD's fixed newstyle handshake"
    );
    let length = u32::try_from(name.len())?.to_be_bytes();
    stream.write_all(&[SELECT_EXPORT, &length[..], name.as_bytes()].concat())?;
    let size = receive(stream)
        .context("the server refused the export; check its name, or lower --depth")?;
    let flags = u16::from_be_bytes(receive(stream)?);
    ensure!(
        flags & FLAG_CAN_MULTI_CONN != 0,
        "a flush on this export does not cover its other connections"
    );
    Ok(u64::from_be_bytes(size))
}

/// Sends a request, and returns the error number of the reply.
fn exchange(stream: &mut UnixStream, request: &[u8], into: &mut [u8]) -> io::Result<i32> {
    stream.write_all(request)?;
    let reply = receive::<16>(stream)?;
    let error = i32::from_be_bytes([reply[4], reply[5], reply[6], reply[7]]);
    if reply[..4] != REPLY_MAGIC.to_be_bytes()
        || reply[8..] != COOKIE
        || !(0..4096).contains(&error)
    {
        return Err(Errno::PROTO.into());
    }
    if error == 0 {
        stream.read_exact(into)?;
    }
    Ok(error)
}

impl Export {
    /// Opens one connection for each concurrent request. `address` is the URI after [`URI_PREFIX`].
    pub(crate) fn connect(address: &str, depth: u16) -> Result<Self> {
        let (name, socket) = address
            .split_once("?socket=")
            .context("the URI must end with ?socket=PATH")?;
        let (mut idle, mut size_bytes) = (Vec::new(), 0);
        for _ in 0..depth {
            let mut stream = UnixStream::connect(socket)?;
            size_bytes = handshake(&mut stream, name)?;
            idle.push(stream);
        }
        Ok(Self {
            idle: Mutex::new(idle),
            size_bytes,
        })
    }

    /// Performs a request. A broken connection is not replaced, because the server may have lost writes.
    pub(crate) fn request(
        &self,
        command: Command,
        range: Option<BlockRange>,
        data: &[u8],
        into: &mut [u8],
    ) -> Result<(), Errno> {
        let (offset, length) = range.map_or((0, 0), |r| (r.offset_bytes(), r.len_bytes()));
        let length = u32::try_from(length).map_err(|_| Errno::INVAL)?;
        let request = [
            &REQUEST_MAGIC.to_be_bytes()[..],
            &(command as u32).to_be_bytes()[..],
            &COOKIE[..],
            &offset.to_be_bytes()[..],
            &length.to_be_bytes()[..],
            data,
        ];
        let idle = || self.idle.lock().expect("no worker panicked");
        let mut stream = idle().pop().ok_or(Errno::NOTCONN)?;
        let error = exchange(&mut stream, &request.concat(), into);
        let error = error.map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::CONNRESET))?;
        idle().push(stream);
        match error {
            0 => Ok(()),
            error => Err(Errno::from_raw_os_error(error)),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::units::{Blocks, Lba};

    #[test]
    fn an_error_reply_fails_one_request_and_a_closed_connection_fails_all() {
        let (ours, mut server) = UnixStream::pair().unwrap();
        let export = Export {
            idle: Mutex::new(vec![ours]),
            size_bytes: 8192,
        };
        let range = Some(BlockRange::new(Lba(1), Blocks(1)).unwrap());
        let mut block = [0; 4096];
        server
            .write_all(b"\x67\x44\x66\x98\0\0\0\x05verifier")
            .unwrap();
        server
            .write_all(b"\x67\x44\x66\x98\0\0\0\0verifier")
            .unwrap();
        server.write_all(&[7; 4096]).unwrap();
        for expected in [Err(Errno::IO), Ok(())] {
            assert_eq!(
                export.request(Command::Read, range, &[], &mut block),
                expected
            );
            let sent = receive::<28>(&mut server).unwrap();
            assert_eq!(
                &sent,
                b"\x25\x60\x95\x13\0\0\0\0verifier\0\0\0\0\0\0\x10\0\0\0\x10\0"
            );
        }
        assert_eq!(block, [7; 4096]);
        drop(server);
        let flush = || export.request(Command::Flush, None, &[], &mut []);
        assert!(flush().is_err());
        assert_eq!(flush(), Err(Errno::NOTCONN));
    }
}
