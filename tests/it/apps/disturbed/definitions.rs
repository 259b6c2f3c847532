//! A definition goes while its objects own others.

use serde_json::json;

use super::{Scene, is};
use crate::support::eventually;
use crate::support::rest::{CONFIG_MAPS, Plural, Rest};

pub(super) const CARGO: usize = 10;
const BOATS: Plural = Plural {
    group: "example.test",
    version: "v1",
    name: "boats",
};
const DEFINITION: &str = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: boats.example.test}, \
     spec: {group: example.test, scope: Namespaced, names: {plural: boats, singular: boat, kind: Boat}, \
     versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}";

impl Scene {
    pub(super) fn definition_goes_under_the_collector(&self) {
        self.load_boats();
        // When the collector has dealt with the last boat and its cargo, it knows of all.
        self.kubectl(&format!(
            "delete boats.example.test b{CARGO} --cascade=foreground"
        ));
        self.cargo_becomes(CARGO - 1);
        self.kubectl("delete crd boats.example.test");
        self.cargo_becomes(0);
    }

    /// Nobody can tell then that the owners are gone and not just out of sight, so nothing is deleted until somebody can.
    pub(super) fn definition_goes_behind_its_back(&mut self) {
        self.load_boats();
        self.plane.sampan.fail(super::PART);
        self.kill();
        self.kubectl("delete crd boats.example.test");
        self.plane.sampan.heal(super::PART);
        self.told("default", "OwnerRefUnknownKind", "example.test/v1/Boat");
        self.cargo_becomes(CARGO);
        self.plane.sampan.apply(DEFINITION);
        self.cargo_becomes(0);
    }

    fn load_boats(&self) {
        self.plane.sampan.apply(DEFINITION);
        let rest = Rest::admin(&self.plane, "default");
        eventually("boats are served", || {
            self.runtime
                .block_on(rest.list(BOATS))
                .map_err(|error| error.to_string())
        });
        let create = |plural, object| self.runtime.block_on(rest.create(plural, object)).unwrap();
        for name in (1..=CARGO).map(|number| format!("b{number}")) {
            let boat = json!({"apiVersion": "example.test/v1", "kind": "Boat", "metadata": {"name": name}});
            let uid = &create(BOATS, boat)["metadata"]["uid"];
            let cargo = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"cargo": ""},
                "ownerReferences": [{"apiVersion": "example.test/v1", "kind": "Boat", "name": name, "uid": uid}]}});
            create(CONFIG_MAPS, cargo);
        }
    }

    fn cargo_becomes(&self, count: usize) {
        eventually("cargo follows its boats", || {
            is(
                self.kubectl("get configmaps -l cargo -o name")
                    .lines()
                    .count(),
                count,
            )
        });
    }
}
