//! Prints whether a command has changed what metad is asked to do with a volume, as the JSON key `changed`.

use crate::context::Context;
use crate::output::{Format, document};
use control_api::VolumeView;
use operations::Failure;
use operations::requested::has_changed;
use serde_json::json;

/// Prints the document of a command that has no other result than a change of these volumes.
pub(super) async fn print_change(context: &Context, before: &[VolumeView]) -> Result<(), Failure> {
    if context.format == Format::Json {
        let names: Vec<&str> = before.iter().map(|v| v.name.as_str()).collect();
        let changed = has_changed(context, before).await?;
        document(
            "VolumeChange",
            json!({ "volumes": names, "changed": changed }),
        );
    }
    Ok(())
}
