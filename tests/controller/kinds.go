// The four kinds that became stable in Kubernetes 1.37.

package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"time"

	certificates "k8s.io/api/certificates/v1"
	resource "k8s.io/api/resource/v1"
	storagemigration "k8s.io/api/storagemigration/v1"
	apimeta "k8s.io/apimachinery/pkg/api/meta"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/kubernetes"
)

// testKinds names its objects after the namespace, which is new in each run.
func testKinds(server discovery.DiscoveryInterface, client *kubernetes.Clientset, namespace string) {
	now := meta.NewTime(time.Now().Truncate(time.Second))
	after := func(delay time.Duration) *meta.Time { return new(meta.NewTime(now.Add(delay))) }
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	certificate := func(isCA bool) string {
		template := &x509.Certificate{NotBefore: now.Time, NotAfter: now.Add(time.Hour), IsCA: isCA, BasicConstraintsValid: true}
		template.Subject.CommonName = namespace
		der := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
		return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	}
	setCondition := func(conditions *[]meta.Condition, kind string) {
		apimeta.SetStatusCondition(conditions, meta.Condition{Type: kind, Status: "True", Reason: "Test", Message: "a test", LastTransitionTime: now})
	}

	testOperations(server, client.CertificatesV1().ClusterTrustBundles(), kindTest[*certificates.ClusterTrustBundle]{
		plural: "clustertrustbundles",
		group:  client.CertificatesV1().RESTClient(),
		sample: &certificates.ClusterTrustBundle{
			ObjectMeta: meta.ObjectMeta{Name: namespace},
			Spec:       certificates.ClusterTrustBundleSpec{TrustBundle: certificate(true)},
		},
		changeSpec: func(bundle *certificates.ClusterTrustBundle) { bundle.Spec.TrustBundle += certificate(true) },
	})

	testOperations(server, client.CertificatesV1().PodCertificateRequests(namespace), kindTest[*certificates.PodCertificateRequest]{
		plural: "podcertificaterequests",
		group:  client.CertificatesV1().RESTClient(),
		sample: &certificates.PodCertificateRequest{
			ObjectMeta: meta.ObjectMeta{Namespace: namespace, Name: namespace},
			Spec: certificates.PodCertificateRequestSpec{
				SignerName:                "sampan.test/signer",
				PodName:                   "pod",
				PodUID:                    "pod-uid",
				ServiceAccountName:        "account",
				ServiceAccountUID:         "account-uid",
				NodeName:                  "node",
				NodeUID:                   "node-uid",
				MaxExpirationSeconds:      new(int32(7200)),
				StubPKCS10Request:         must(x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, key)),
				UnverifiedUserAnnotations: map[string]string{"sampan.test/key": "value"},
			},
		},
		changeStatus: func(request *certificates.PodCertificateRequest) {
			request.Status = certificates.PodCertificateRequestStatus{
				CertificateChain: certificate(false), NotBefore: &now, BeginRefreshAt: after(30 * time.Minute), NotAfter: after(time.Hour),
			}
			setCondition(&request.Status.Conditions, certificates.PodCertificateRequestConditionTypeIssued)
		},
	})

	testOperations(server, client.ResourceV1().DeviceTaintRules(), kindTest[*resource.DeviceTaintRule]{
		plural: "devicetaintrules",
		group:  client.ResourceV1().RESTClient(),
		sample: &resource.DeviceTaintRule{
			ObjectMeta: meta.ObjectMeta{Name: namespace},
			Spec: resource.DeviceTaintRuleSpec{
				DeviceSelector: &resource.DeviceTaintSelector{Driver: new("sampan.test"), Pool: new("pool"), Device: new("device")},
				Taint:          resource.DeviceTaint{Key: "sampan.test/taint", Effect: resource.DeviceTaintEffectNoSchedule, TimeAdded: &now},
			},
		},
		changeSpec:   func(rule *resource.DeviceTaintRule) { rule.Spec.Taint.Value = "changed" },
		changeStatus: func(rule *resource.DeviceTaintRule) { setCondition(&rule.Status.Conditions, "Tested") },
	})

	testOperations(server, client.StoragemigrationV1().StorageVersionMigrations(), kindTest[*storagemigration.StorageVersionMigration]{
		plural: "storageversionmigrations",
		group:  client.StoragemigrationV1().RESTClient(),
		sample: &storagemigration.StorageVersionMigration{
			ObjectMeta: meta.ObjectMeta{Name: namespace},
			Spec:       storagemigration.StorageVersionMigrationSpec{Resource: meta.GroupResource{Group: "sampan.test", Resource: "absent"}},
		},
		changeStatus: func(migration *storagemigration.StorageVersionMigration) {
			migration.Status.ResourceVersion = "1"
			setCondition(&migration.Status.Conditions, "Tested")
		},
	})
}
