//! Compiles the .proto files with protox, so that the build does not need protoc.

use std::path::Path;

use protox::prost::Message;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "proto/data.proto",
        "proto/registry.proto",
        "proto/control.proto",
        "proto/mount.proto",
    ];
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(files, ["proto"])?;
    let path = Path::new(&std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(path, descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .extern_path(".mortar.Gfid", "::mortar_common::Gfid")
        .bytes(".mortar.data")
        // Every change under a quota looks up its project in these, mostly among a few.
        .btree_map(".mortar.data.UsageTable.projects")
        .btree_map(".mortar.registry.Quotas")
        .btree_map(".mortar.registry.Snapshots")
        .btree_map(".mortar.registry.Inventory")
        .boxed(".mortar.data.ListUsage.own")
        .boxed(".mortar.data.Op.op.snapshot_order")
        .btree_map(".mortar.control.BrickState.snapshot_bytes")
        // Registry messages are also serialized for `--json` output and for the Raft log.
        .type_attribute(
            ".mortar.registry",
            "#[derive(serde::Serialize, serde::Deserialize)]",
        )
        // Keeps logs and snapshots readable that were written before a field was added.
        .message_attribute(".mortar.registry", "#[serde(default)]")
        .compile_fds(descriptors)?;
    tonic_prost_build::compile_fds(protox::compile(["proto/csi.proto"], ["proto"])?)?;
    Ok(())
}
