//! Tests that keep two promises true between the rare builds for other platforms: the manual's list
//! of cryptography outside the FIPS module is complete, and `ikadactl` has no code that only Linux
//! compiles.

use crate::{
    layers::{files, members},
    workspace,
};
use std::{collections::BTreeSet, fs, process::Command};

/// The names of the crates for cryptography and random numbers that do not use AWS-LC, up to their
/// first `-` or `_`.
const OUTSIDE: &str = "aes argon2 bcrypt blake2 blake3 boring chacha20 chacha20poly1305 \
                       curve25519 ecdsa ed25519 fastrand getrandom hkdf hmac md md5 openssl p256 \
                       p384 pbkdf2 rand ring rsa scrypt sha1 sha2 sha3 uuid x25519";

fn family(name: &str) -> Option<&str> {
    // It only finds the files with the system's CAs.
    let name = Some(name).filter(|name| *name != "openssl-probe")?;
    name.split(['-', '_'])
        .next()
        .filter(|start| OUTSIDE.split(' ').any(|known| known == *start))
}

/// The crates that these programs link on Linux.
fn linked(programs: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .args([
            "tree",
            "--offline",
            "--color=never",
            "--edges=normal,no-proc-macro",
            "--prefix=none",
        ])
        .current_dir(workspace());
    let output = cargo
        .args(programs.iter().map(|name| format!("--package={name}")))
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()))
        .collect()
}

#[test]
fn the_manual_lists_all_cryptography_outside_the_fips_module() {
    let page = fs::read_to_string(workspace().join("docs/security/model.md")).unwrap();
    let spans = |cell: &'_ str| {
        cell.split('`')
            .skip(1)
            .step_by(2)
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let mut libraries = BTreeSet::new();
    let mut uses = BTreeSet::new();
    for cells in page
        .lines()
        .filter(|line| line.starts_with("| `"))
        .map(|row| row.split('|').map(spans).collect::<Vec<_>>())
    {
        libraries.extend(cells[1].clone());
        uses.extend(
            cells[2]
                .iter()
                .map(|user| format!("{user} uses {}", cells[1][0])),
        );
    }

    let linked = linked(&["ikada-cp", "ikada-dp", "ikadactl"]);
    let advice =
        "use ikada-pki for what protects something, and list the rest in docs/security/model.md";
    assert_eq!(
        linked
            .iter()
            .filter_map(|name| family(name))
            .map(str::to_owned)
            .collect::<BTreeSet<_>>(),
        libraries,
        "{advice}"
    );
    let mut found = BTreeSet::new();
    for (user, member) in members()
        .iter()
        .filter(|(member, _)| linked.contains(*member))
    {
        found.extend(
            member
                .dependencies()
                .filter_map(family)
                .map(|name| format!("{} uses {name}", user.trim_start_matches("ikada-"))),
        );
    }
    assert_eq!(
        Vec::from_iter(found.symmetric_difference(&uses)),
        [""; 0],
        "{advice}"
    );
}

#[test]
fn ikadactl_has_no_code_that_only_linux_compiles() {
    let members = members();
    let mut todo = vec!["ikadactl"];
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    while let Some(member) = todo.pop() {
        // Their manifests name these for Linux or Unix only.
        let for_linux = [
            ("ikadactl", "ikada-enroll"),
            ("ikadactl", "nix"),
            ("ikada-net", "nix"),
            ("ikada-rego-workers", "nix"),
        ];
        let dependencies = members[member]
            .dependencies()
            .filter(|name| !for_linux.contains(&(member, *name)));
        for name in dependencies.filter(|name| seen.insert(*name)) {
            if members.contains_key(name) {
                todo.push(name);
            } else if ["libc", "nix", "pprof", "sd-notify"].contains(&name) {
                found.push(format!("{member} depends on {name}"));
            }
        }
        let folder = members[member].folder().join("src");
        let guarded_files = ["tests.rs", "owner.rs", "socket_info.rs", "worker/os.rs"];
        for file in files(&folder)
            .into_iter()
            .filter(|file| !guarded_files.iter().any(|name| file.ends_with(name)))
        {
            let text = fs::read_to_string(&file).unwrap_or_default();
            let lines: Vec<&str> = text
                .lines()
                .take_while(|line| *line != "mod tests {")
                .filter(|line| !line.starts_with("//"))
                .collect();
            for (at, line) in lines.iter().enumerate() {
                let is_guarded = lines[at.saturating_sub(2)..at]
                    .iter()
                    .any(|above| above.contains("#[cfg(unix)]") || above.contains("\"linux\")]"));
                if !is_guarded
                    && [
                        "os::unix",
                        "os::linux",
                        "os::fd",
                        "signal::unix",
                        "UnixStream",
                    ]
                    .iter()
                    .any(|path| line.contains(path))
                {
                    found.push(format!("{}: {line}", file.display()));
                }
            }
        }
    }
    assert!(
        found.is_empty(),
        "use ikada_fs::portable, or put #[cfg(unix)] directly above: {found:#?}"
    );
}
