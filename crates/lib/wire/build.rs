//! Generates Rust from every `.proto` below `proto/`, with descriptors for gRPC reflection.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = "../../../proto";
    println!("cargo::rerun-if-changed={root}");

    let mut protos = Vec::new();
    for folder in std::fs::read_dir(root)? {
        for file in std::fs::read_dir(folder?.path())? {
            let path = file?.path();
            if path.extension().is_some_and(|e| e == "proto") {
                protos.push(path);
            }
        }
    }

    protos.sort();
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    tonic_prost_build::configure()
        .bytes(".")
        .boxed(".ironclad.api.v1.Object.value")
        .file_descriptor_set_path(out.join("ironclad.bin"))
        .compile_protos(&protos, &[root.into()])?;

    // tonic's generator has no option for this. `src/erased.rs` has the reason.
    for file in std::fs::read_dir(out)? {
        let path = file?.path();
        if path.extension().is_some_and(|e| e == "rs") {
            let code = std::fs::read_to_string(&path)?
                .replace("tonic::client::Grpc<", "crate::erased::Client<")
                .replace("tonic::client::Grpc::", "crate::erased::Client::")
                .replace("tonic::server::Grpc::", "crate::erased::Server::");
            std::fs::write(path, code)?;
        }
    }

    Ok(())
}
