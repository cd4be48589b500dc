"""Writes the software bill of materials, in CycloneDX 1.5."""

import uuid
from datetime import UTC, datetime
from pathlib import Path

from cyclonedx.model import HashAlgorithm, HashType, Property
from cyclonedx.model.bom import Bom, BomMetaData
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.model.license import LicenseExpression
from cyclonedx.output.json import JsonV1Dot5
from dependencies import PROGRAM_CRATES, Crate
from packageurl import PackageURL
from release import Release, output


def component(crate: Crate) -> Component:
    is_program = crate.name in PROGRAM_CRATES.values()
    found = Component(
        type=ComponentType.APPLICATION if is_program else ComponentType.LIBRARY,
        bom_ref=crate.reference,
        name=crate.name,
        version=crate.version,
        licenses=[LicenseExpression(crate.licence)] if crate.licence else [],
    )
    if crate.checksum:
        registry = "npm" if crate.is_npm else "cargo"
        algorithm = HashAlgorithm.SHA_512 if crate.is_npm else HashAlgorithm.SHA_256
        found.purl = PackageURL.from_string(f"pkg:{registry}/{crate.name}@{crate.version}")
        found.hashes.add(HashType(alg=algorithm, content=crate.checksum))
    return found


def write(release: Release, crates: dict[str, Crate]) -> Path:
    root = Component(
        type=ComponentType.APPLICATION, bom_ref="ikada", name="ikada", version=release.tag
    )
    metadata = BomMetaData(
        timestamp=datetime.fromtimestamp(release.time, UTC),
        component=root,
        properties=[
            Property(name="rustc", value=output("rustc", "--version").strip()),
            Property(name="target", value=release.architecture.triple),
        ],
    )
    parts = {reference: component(crate) for reference, crate in crates.items()}
    bom = Bom(metadata=metadata, components=parts.values(), serial_number=uuid.NAMESPACE_URL)

    programs = [part for part in parts.values() if part.type == ComponentType.APPLICATION]
    bom.register_dependency(root, programs)
    for reference, crate in crates.items():
        bom.register_dependency(parts[reference], [parts[need] for need in crate.needs])

    # A random serial number would not be reproducible, so it is a hash of the content.
    content = JsonV1Dot5(bom).output_as_string()
    bom.serial_number = uuid.uuid5(uuid.NAMESPACE_URL, release.homepage + content)

    file = release.work / f"ikada-{release.tag}-linux-{release.architecture.debian}.cdx.json"
    file.write_text(JsonV1Dot5(bom).output_as_string(indent=1) + "\n")
    return file
