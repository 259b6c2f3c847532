#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;
use crate::plan::unreadable::UnreadableSnapshots;
use crate::stored::ResticSnapshot;

const BUILT: &str = "docker.io/library/wiki-web@sha256:b";
const TAGGED: &str = "docker.io/library/tool:1";
const EARLIER: &str = "docker.io/library/wiki-web@sha256:a";
const OTHER: &str = "r.test/other:1";

fn imports() -> Vec<ImportedImage> {
    let import = |(index, name): (usize, &str)| {
        let blob = json!({"digest": format!("sha256:{}", index.to_string().repeat(64)), "size": 1});
        let manifest = json!({"descriptor": blob, "config": blob, "layers": [], "diffIds": []});
        let version = json!({"node": "pi", "manifest": manifest});
        serde_json::from_value(json!({"image": name, "architectures": {"arm64": version}})).unwrap()
    };
    let names = [BUILT, TAGGED, EARLIER, OTHER].into_iter();
    names.enumerate().map(import).collect()
}

fn namespace(annotations: Value) -> Value {
    json!({"kind": "Namespace", "metadata": {"name": "wiki", "annotations": annotations}})
}

fn workload(kind: &str, image: &str) -> Value {
    let spec = json!({"containers": [{"image": image}, {"image": "postgres:18"}]});
    json!({"kind": kind, "metadata": {"namespace": "wiki"}, "spec": {"template": {"spec": spec}}})
}

fn names(objects: &[Value]) -> Vec<String> {
    let used = distinct(used_by_namespace(&imports(), objects));
    used.into_values().map(|image| image.name).collect()
}

#[test]
fn a_project_uses_the_same_images_up_and_down() {
    let project = namespace(json!({
        keys::COMPOSE_DIRECTORY: "/srv/wiki",
        keys::COMPOSE_IMAGES: "postgres:18=sha256:p\nwiki-web=sha256:b\n",
        COMPOSE_IMAGE_NAMES: "postgres:18\ntool:1\nwiki-web",
    }));
    let web = workload("StatefulSet", "wiki-web@sha256:b");
    let up = [project.clone(), web, workload("Job", "tool:1")];
    assert_eq!(names(&up), [BUILT, TAGGED]);
    assert_eq!(names(&[project]), [BUILT, TAGGED]);
}

#[test]
fn a_project_that_version_0_8_has_taken_down_may_use_any_tag() {
    let project = namespace(json!({
        keys::COMPOSE_DIRECTORY: "/srv/wiki",
        keys::COMPOSE_IMAGES: "wiki-web=sha256:b\n",
    }));
    assert_eq!(
        names(std::slice::from_ref(&project)),
        [BUILT, TAGGED, OTHER]
    );
    assert_eq!(names(&[project, workload("Job", OTHER)]), [BUILT, OTHER]);
    assert!(names(&[namespace(json!({}))]).is_empty());
}

#[test]
fn history_uses_no_image_and_a_volume_does() {
    let mut earlier = workload("ReplicaSet", EARLIER);
    earlier["metadata"]["ownerReferences"] = json!([{"kind": "Deployment", "controller": true}]);
    let pod = |phase: &str, image: &str| {
        json!({"kind": "Pod", "metadata": {"namespace": "wiki"}, "status": {"phase": phase},
            "spec": {"volumes": [{"image": {"reference": image}}]}})
    };
    let objects = [
        namespace(json!({})),
        earlier,
        pod("Succeeded", OTHER),
        pod("Pending", "tool:1"),
    ];
    assert_eq!(names(&objects), [TAGGED]);
}

#[test]
fn an_image_is_covered_once_it_is_included_and_stored() {
    let version = imports().remove(0).architectures.remove("arm64").unwrap();
    for (choice, is_stored, expected) in [
        (ImageChoice::Included, false, ImageCoverage::Pending),
        (ImageChoice::Included, true, ImageCoverage::Covered),
        (ImageChoice::Undecided, false, ImageCoverage::AwaitsOwner),
        (ImageChoice::LeftOut, true, ImageCoverage::LeftOut),
    ] {
        let facts = ImageFacts {
            imports: Vec::new(),
            choice,
            stored: BTreeSet::from_iter(is_stored.then(|| version.id())),
        };
        assert_eq!(facts.coverage(&version), expected, "{facts:?}");
    }
}

/// The tags that version 0.9 writes: for backups of two branches, and for four images.
fn listing(unreadable: UnreadableSnapshots) -> Listing {
    let stored = |id: &str, host: &str, tags: String| {
        let tags = format!("{tags},stopped,format=1,taken=2027-01-01T00:00:00Z");
        json!({"id": id, "hostname": host, "tags": Vec::from_iter(tags.split(','))})
    };
    let image = |id: &str, cluster: &str| {
        let tags = format!("sampan-image,volume=sampan:images,run={id},cluster={cluster}");
        stored(id, "kube-system/sampan-images", tags)
    };
    let all = json!([
        stored("1", "cluster", "sampan,cluster=c,images=aa".into()),
        stored("2", "cluster", "sampan,cluster=c/d,images=aa/bb".into()),
        image("aa", "c"),
        image("bb", "c"),
        image("cc", "c"),
        image("dd", "c/d"),
    ]);
    let all: Vec<ResticSnapshot> = serde_json::from_value(all).unwrap();
    Listing::new(&all, unreadable)
}

#[test]
fn a_snapshot_lasts_while_any_backup_may_need_it() {
    let whole = listing(UnreadableSnapshots::default());
    assert_eq!(expired(&whole, "c"), ["cc"]);
    assert_eq!(expired(&whole, "c/d"), ["dd"]);

    let partial = listing(["0123abcd".to_owned()].into_iter().collect());
    assert!(expired(&partial, "c").is_empty());
}

#[test]
fn the_tags_are_written_as_they_are_read_and_are_not_those_of_a_volume() {
    let listing = listing(UnreadableSnapshots::default());
    assert_eq!([listing.snapshots.len(), listing.images.len()], [2, 4]);
    let [_, tags] = listing.snapshots[1].arguments();
    assert!(tags.ends_with(",images=aa/bb"), "{tags}");
    let [host, tags] = listing.images[0].arguments();
    assert_eq!(host, format!("--host={HOST}"));
    assert!(tags.starts_with("--tag=sampan-image,"), "{tags}");
}
