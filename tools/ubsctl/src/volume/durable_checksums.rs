//! Sets and describes the durable checksums of a volume, for `volume set` and `volume show`.

use crate::context::Context;
use crate::failure::Failure;
use crate::output::print_success;
use control_api::VolumeView;
use control_state::{DurableChecksums, VolumeChange};

/// Formats what a setting means for this volume.
pub(super) fn describe(volume: &VolumeView, setting: DurableChecksums) -> String {
    match (setting, setting.is_enabled(volume.map.replicas())) {
        (DurableChecksums::Auto, true) => "on (auto)".into(),
        (DurableChecksums::Auto, false) => "off (auto)".into(),
        (_, _) => setting.to_string(),
    }
}

pub(super) async fn set(
    context: &Context,
    volume: &VolumeView,
    setting: DurableChecksums,
) -> Result<(), Failure> {
    let change = VolumeChange::DurableChecksums(setting);
    context.client.change_volume(volume.id, change).await?;
    let (name, state) = (&volume.name, describe(volume, setting));
    print_success(
        context.format,
        &format!("volume {name} has durable checksums {state}"),
    );
    Ok(())
}
