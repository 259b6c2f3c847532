//! What needs a second account is in `tests/it/operate/accounts.rs`.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File, Permissions, TryLockError};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::PathBuf;

use super::*;

fn directory(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("sampan-{name}-{}", std::process::id()));
    fs::create_dir_all(&path).unwrap();
    path
}

fn is_refused<T>(result: Result<T, TryLockError>) -> bool {
    matches!(result, Err(TryLockError::WouldBlock))
}

#[test]
fn a_lock_file_excludes_older_releases_and_becomes_private() {
    let directory = directory("lock-file");
    let path = directory.join("lock");
    let older = File::create(&path).unwrap();
    older
        .set_permissions(Permissions::from_mode(0o644))
        .unwrap();
    older.lock().unwrap();
    assert!(is_refused(lock_file(&path)));

    older.unlock().unwrap();
    let held = lock_file(&path).unwrap();
    assert_eq!(held.metadata().unwrap().mode() & 0o777, 0o600);
    assert!(is_refused(older.try_lock()));
    assert!(is_refused(lock_file(&path)));
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn of_many_that_replace_a_lock_file_one_holds_it() {
    let directory = directory("lock-race");
    let path = directory.join("lock");
    for _ in 0..20 {
        let reader = File::create(&path).unwrap();
        reader.lock_shared().unwrap();
        let results = std::thread::scope(|scope| {
            let threads = [(); 4].map(|()| scope.spawn(|| lock_file(&path)));
            threads.map(|thread| thread.join().unwrap())
        });
        assert_eq!(results.iter().flatten().count(), 1, "{results:?}");
        assert!(is_refused(File::open(&path).unwrap().try_lock()));
    }
    fs::remove_dir_all(directory).unwrap();
}

#[test]
fn a_directory_lock_excludes_older_releases() {
    let path = directory("lock-directory");
    let older = File::open(&path).unwrap();
    older.lock().unwrap();
    assert!(is_directory_locked(&path).unwrap());
    assert!(is_refused(lock_directory(&path)));

    older.unlock().unwrap();
    assert!(!is_directory_locked(&path).unwrap());
    let held = lock_directory(&path).unwrap();
    assert!(is_refused(older.try_lock()));

    drop(held);
    // It has left no file.
    fs::remove_dir(path).unwrap();
}

#[test]
fn a_directory_lock_and_its_private_file_exclude_each_other() {
    let path = directory("lock-private");
    let file = path.join(PRIVATE_FILE);
    let held = lock_directory(&path).unwrap();
    assert!(is_refused(lock_file(&file)));
    drop(held);

    let only_the_file = lock_file(&file).unwrap();
    assert!(is_directory_locked(&path).unwrap());
    assert!(is_refused(lock_directory(&path)));
    TransientLock::remove_stale(file.clone()).unwrap();
    assert!(TransientLock::is_held(&file));

    // As a killed process leaves it.
    drop(only_the_file);
    TransientLock::remove_stale(file).unwrap();
    fs::remove_dir(path).unwrap();
}

#[test]
fn our_own_listener_is_known_also_with_a_full_backlog() {
    let name = format!("sampan-test-{}", std::process::id());
    assert!(!socket::has_trusted_listener(&name).unwrap());
    let listener =
        UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    rustix::net::listen(&listener, 0).unwrap();
    // The first probe fills it.
    for _ in 0..3 {
        assert!(socket::has_trusted_listener(&name).unwrap());
    }
}
