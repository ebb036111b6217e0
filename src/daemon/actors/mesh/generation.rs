//! The generation: an incarnation number that increases with every restart of a node.

use std::io::Write;
use std::path::Path;

use seam_cores::mesh::MAX_AHEAD_MS;
use seam_types::model::Generation;

use super::MeshStartError;
use super::seeds::SeedReport;

const FILE: &str = "generation";

/// Computes, stores and returns the new generation: `max(persisted + 1, now, highest seen + 1)`, where `now` is the
/// latest time on this node's clock or a peer's clock. A value that comes from a peer is capped at `MAX_AHEAD_MS` ahead
/// of this node's clock. Peers refuse a larger generation, so without the cap one faulty peer could lock this node out
/// of the mesh.
pub(super) fn next(data_dir: Option<&Path>, now_ms: u64, seen: SeedReport) -> Result<Generation, MeshStartError> {
    let above = |number: Option<Generation>| number.map_or(0, |number| number.saturating_add(1));
    let from_peers = seen.wall_ms.max(above(seen.generation)).min(now_ms.saturating_add(MAX_AHEAD_MS));
    let Some(data_dir) = data_dir else { return Ok(now_ms.max(from_peers)) };
    let generation = now_ms.max(above(read(data_dir)?)).max(from_peers);
    write(data_dir, generation)?;
    Ok(generation)
}

/// Stores the generation atomically.
pub(super) fn write(data_dir: &Path, generation: Generation) -> Result<(), MeshStartError> {
    let error = |error: std::io::Error| MeshStartError::DataDir { dir: data_dir.to_owned(), detail: error.to_string() };
    std::fs::create_dir_all(data_dir).map_err(error)?;
    let mut file = tempfile::NamedTempFile::new_in(data_dir).map_err(error)?;
    writeln!(file, "{generation}").map_err(error)?;
    file.as_file().sync_all().map_err(error)?;
    file.persist(data_dir.join(FILE)).map_err(|persist| error(persist.error))?;
    Ok(())
}

fn read(data_dir: &Path) -> Result<Option<Generation>, MeshStartError> {
    let path = data_dir.join(FILE);
    let error = |detail: String| MeshStartError::DataDir { dir: data_dir.to_owned(), detail };
    match std::fs::read_to_string(&path) {
        Ok(text) => {
            let number = text.trim().parse();
            number.map(Some).map_err(|_| error(format!("{} does not contain a number", path.display())))
        }
        Err(missing) if missing.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(other) => Err(error(other.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_is_the_maximum_of_clock_stored_and_seen() {
        let dir = tempfile::tempdir().unwrap();
        let next =
            |now_ms, generation, wall_ms| next(Some(dir.path()), now_ms, SeedReport { generation, wall_ms }).unwrap();
        assert_eq!(next(100, None, 0), 100);
        assert_eq!(next(50, None, 0), 101);
        assert_eq!(next(50, Some(700), 0), 701);
        assert_eq!(next(900, Some(7), 800), 900);
        assert_eq!(next(910, Some(7), 2_000), 2_000);
    }

    #[test]
    fn values_from_peers_are_capped() {
        for faulty in
            [SeedReport { generation: Some(u64::MAX), wall_ms: 0 }, SeedReport { generation: None, wall_ms: u64::MAX }]
        {
            let dir = tempfile::tempdir().unwrap();
            assert_eq!(next(Some(dir.path()), 100, faulty).unwrap(), 100 + MAX_AHEAD_MS);
        }
    }

    /// The last release reads the file after a rollback.
    #[test]
    fn file_format_matches_the_stored_fixture() {
        let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/release-57d8bda/data_dir").join(FILE);
        let dir = tempfile::tempdir().unwrap();
        std::fs::copy(&stored, dir.path().join(FILE)).unwrap();
        let generation = read(dir.path()).unwrap().unwrap();
        assert_eq!(next(Some(dir.path()), 100, SeedReport::default()).unwrap(), generation + 1);
        write(dir.path(), generation).unwrap();
        assert_eq!(std::fs::read(dir.path().join(FILE)).unwrap(), std::fs::read(&stored).unwrap());
    }

    #[test]
    fn error_names_a_file_without_a_number() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "x").unwrap();
        assert!(
            next(Some(dir.path()), 1, SeedReport::default())
                .unwrap_err()
                .to_string()
                .contains("generation does not contain a number")
        );
    }
}
