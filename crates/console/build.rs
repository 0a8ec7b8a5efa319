//! Compresses the console's static files, and generates the list that embeds them in the binary.

use flate2::Compression;
use flate2::write::GzEncoder;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::{env, fs};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=web");
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let mut rows = Vec::new();
    for directory in ["web", "web/views", "web/vendor"] {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            if !path.extension().is_some_and(|ending| ["js", "css", "svg", "txt"].iter().any(|known| ending == *known))
            {
                continue;
            }
            let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
            encoder.write_all(&fs::read(&path)?)?;
            let name = Path::new("/").join(path.strip_prefix("web").map_err(io::Error::other)?).display().to_string();
            let packed = name.replace('/', "_");
            fs::write(out.join(&packed), encoder.finish()?)?;
            rows.push(format!("({name:?}, include_bytes!({packed:?})),\n"));
        }
    }
    rows.sort();
    fs::write(out.join("files.rs"), format!("&[{}]", rows.concat()))
}
