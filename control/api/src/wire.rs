//! Hand-written Cap'n Proto conversions for the requests and views whose schema form cannot be described with a
//! `#[wire]` attribute.

use super::{MemberStatus, PlannedCommand, Question, VolumeView};
use control_state::{ClientId, Command};
use shardmap::level::Level;
use ubs_capnp::control_capnp as wire;
use ubs_capnp::wire::{Decoded, Message, Wire as _, Written as _, malformed};
use uuid::Uuid;

/// The default is the value that an empty message decodes to.
impl Default for VolumeView {
    fn default() -> Self {
        let mut message = capnp::message::Builder::new_default();
        let mut nothing: wire::volume_view::Builder<'_> = message.init_root();
        let mut map = nothing.reborrow().init_map();
        map.reborrow().init_shape().set_shard_blocks(1);
        Self::read(nothing.into_reader()).expect("every field except the map is optional")
    }
}

impl Message for PlannedCommand {
    type Owned = wire::command::Owned;

    fn write(&self, mut to: wire::command::Builder<'_>) {
        to.set_client(self.client.put()).done();
        to.set_sequence(self.sequence);
        self.command.write(to);
    }

    fn read(from: wire::command::Reader<'_>) -> Decoded<Self> {
        Ok(Self {
            client: ClientId::get(from.get_client())?,
            sequence: from.get_sequence(),
            command: Command::read(from)?,
        })
    }
}

/// A program that sends no level supports only the first one.
pub(super) mod knows {
    use super::*;

    pub(crate) fn put(of: &MemberStatus, mut to: wire::member_status::Builder<'_>) {
        to.set_knows(of.max_level.0);
    }

    pub(crate) fn get(from: wire::member_status::Reader<'_>) -> Decoded<Level> {
        Ok(Level(from.get_knows()).max(Level::FIRST))
    }
}

/// The schema has the command, the client ID and the sequence number in one struct.
pub(super) mod command {
    use super::*;

    pub(crate) fn put(
        client: &ClientId,
        sequence: &u64,
        command: &Command,
        to: wire::question::Builder<'_>,
    ) {
        let mut to = to.init_command();
        to.set_client(client.put()).done();
        to.set_sequence(*sequence);
        command.write(to);
    }

    pub(crate) fn get(from: capnp::Result<wire::command::Reader<'_>>) -> Decoded<Question> {
        let from = from?;
        let client = ClientId::get(from.get_client())?;
        if client.0 == Uuid::nil() {
            return Err(malformed("the client id", client.0));
        }
        Ok(Question::Command {
            client,
            sequence: from.get_sequence(),
            command: Command::read(from)?,
        })
    }
}
