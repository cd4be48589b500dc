//! Lists the files that Vite wrote to `dist/site`. It never runs Node, so a build without that
//! folder succeeds and has no GUI.

use std::{env, fs, io, path::Path};

fn list(folder: &Path, prefix: &str, names: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            list(&entry.path(), &format!("{name}/"), names)?;
        } else {
            names.push(name);
        }
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Cargo would run this script in every build if it watched a missing path, so `dist` is in the
    // repository.
    println!("cargo::rerun-if-changed=dist");
    let site = Path::new("dist/site");
    let mut names = Vec::new();
    if site.join("index.html").is_file() {
        list(site, "", &mut names)?;
    }
    names.sort();
    let mut rows = String::new();
    for stored in names
        .iter()
        .filter(|name| !names.contains(&format!("{name}.gz")))
    {
        let (name, is_gzipped) = stored
            .strip_suffix(".gz")
            .map_or((stored.as_str(), false), |name| (name, true));
        let content = format!(
            "include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/dist/site/\", {stored:?}))"
        );
        rows +=
            &format!("File {{ name: {name:?}, is_gzipped: {is_gzipped}, content: {content} }},\n");
    }
    Ok(fs::write(
        Path::new(&env::var("OUT_DIR")?).join("files.rs"),
        format!("&[\n{rows}]\n"),
    )?)
}
