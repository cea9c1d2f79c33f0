// Package kubernetes validates the manifests in service.yaml and in
// docs/DEPLOYING.md against the Kubernetes API types.
package kubernetes

import (
	"bytes"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	"sigs.k8s.io/yaml"
)

func TestManifests(t *testing.T) {
	file, err := os.ReadFile("service.yaml")
	require.NoError(t, err)
	deployment := decodeManifests(t, file, 6)
	requireZone(t, deployment.Spec.Template.Spec.Containers[0])
}

func TestManifestsOfChecklist(t *testing.T) {
	page, err := os.ReadFile("../../docs/DEPLOYING.md")
	require.NoError(t, err)
	_, rest, _ := bytes.Cut(page, []byte("```yaml\n"))
	file, _, _ := bytes.Cut(rest, []byte("```"))
	decodeManifests(t, file, 3)
}

// decodeManifests decodes each of the wantCount manifests in file into its API type,
// and fails on unknown fields. It returns the Deployment.
func decodeManifests(t *testing.T, file []byte, wantCount int) (deployment *appsv1.Deployment) {
	count := 0
	for part := range bytes.SplitSeq(file, []byte("\n---\n")) {
		var header struct{ Kind string }
		require.NoError(t, yaml.Unmarshal(part, &header))
		object, known := map[string]any{
			"Service": new(corev1.Service), "Deployment": new(appsv1.Deployment),
			"PodDisruptionBudget": new(policyv1.PodDisruptionBudget), "ServiceAccount": new(corev1.ServiceAccount),
			"Role": new(rbacv1.Role), "RoleBinding": new(rbacv1.RoleBinding),
		}[header.Kind]
		require.True(t, known, header.Kind)
		require.NoError(t, yaml.UnmarshalStrict(part, object), header.Kind)
		if d, ok := object.(*appsv1.Deployment); ok {
			require.Equal(t, d.Spec.Selector.MatchLabels, d.Spec.Template.Labels)
			deployment = d
		}
		count++
	}
	require.Equal(t, wantCount, count)
	require.NotNil(t, deployment)
	return deployment
}

// requireZone checks that the container passes the pod's zone label to the program.
func requireZone(t *testing.T, c corev1.Container) {
	require.Contains(t, c.Args, "-zone=$(ZONE)")
	label := &corev1.ObjectFieldSelector{FieldPath: "metadata.labels['" + corev1.LabelTopologyZone + "']"}
	require.Contains(t, c.Env, corev1.EnvVar{Name: "ZONE", ValueFrom: &corev1.EnvVarSource{FieldRef: label}})
}
