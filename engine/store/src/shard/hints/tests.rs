//! Tests of what a restart keeps, and of damaged hint files.

use crate::{
    blob::BlobSource,
    shard::{
        Shard, StoreContext, StoreUser,
        contract_tests::test_blob,
        tests::{config_with, with_shards},
    },
};
use base::digest::Digest;
use std::{fs, path::Path, rc::Rc};

const SIZES: [usize; 4] = [100, 200, 70_000, 80_000];
/// How long ago the first and the third blob were used, in seconds.
const AGE: u32 = 5000;

fn config(root: &Path, instances: &[&str]) -> StoreContext {
    let quotas = instances.iter().map(|name| ((*name).to_owned(), 1 << 30)).collect();
    config_with(root, |settings| settings.bytes_max_by_instance = quotas)
}

fn owner<'a>(shards: &'a [Rc<Shard>], digest: &Digest) -> &'a Shard {
    &shards[usize::from(digest.owner_shard(shards.len() as u16).0)]
}

/// Stores the blobs for the instance `team`. Every second one is old and reused.
fn fill(root: &Path) {
    with_shards(config(root, &["team"]), 2, true, async |shards| {
        for (at, blob) in SIZES.map(test_blob).into_iter().enumerate() {
            let digest = Digest::of(&blob);
            let shard = owner(&shards, &digest);
            let team = shard.context.quotas.owner_of("team");
            let put = shard.put(digest, BlobSource::Bytes(blob));
            shard.core.with_user(StoreUser::from(Some(team)), put).await.unwrap();
            if at % 2 == 0 {
                let last_use = shard.env.clock.seconds() - AGE;
                shard
                    .index
                    .borrow_mut()
                    .get_mut(&digest)
                    .unwrap()
                    .restore_use(last_use, true, team);
            }
        }
    });
}

/// For each blob: whether it is old, reused, and the team's.
fn recovered(context: StoreContext, shards: u16) -> [[bool; 3]; 4] {
    with_shards(context, shards, true, async |shards| {
        SIZES.map(|size| {
            let digest = Digest::of(&test_blob(size));
            let shard = owner(&shards, &digest);
            let entry = shard.peek_blob(&digest).unwrap();
            let is_old = shard.env.clock.seconds().saturating_sub(entry.last_use) >= AGE - 2;
            [
                is_old,
                entry.is_reused(),
                entry.quota_owner() == shard.context.quotas.owner_of("team"),
            ]
        })
    })
}

#[test]
fn uses_and_owners_survive_restarts_with_other_shards_and_quotas() {
    let directory = tempfile::tempdir().unwrap();
    fill(directory.path());
    let (old, new) = ([true, true, true], [false, false, true]);
    for (shards, instances) in
        [(2, &["team"][..]), (5, &["other", "team"]), (1, &["team", "other"])]
    {
        assert_eq!(
            recovered(config(directory.path(), instances), shards),
            [old, new, old, new],
            "{shards}"
        );
    }
}

#[test]
fn a_damaged_hint_file_is_ignored() {
    let damages: [fn(&mut Vec<u8>); 4] = [
        |bytes| bytes.clear(),
        |bytes| bytes.truncate(20),
        |bytes| bytes[30] ^= 1,
        |bytes| bytes.fill(0xff),
    ];
    for damage in damages {
        let directory = tempfile::tempdir().unwrap();
        fill(directory.path());
        for path in ["HINTS.0", "HINTS.1"].map(|name| directory.path().join(name)) {
            let Ok(mut bytes) = fs::read(&path) else { continue };
            damage(&mut bytes);
            fs::write(path, bytes).unwrap();
        }
        assert_eq!(recovered(config(directory.path(), &["team"]), 2), [[false; 3]; 4]);
    }
}
