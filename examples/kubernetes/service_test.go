// Package kubernetes validates the manifests in service.yaml,
// docs/DEPLOYING.md and docs/KUBERNETES.md against the Kubernetes API types.
package kubernetes

import (
	"bytes"
	"os"
	"testing"

	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	autoscalingv2 "k8s.io/api/autoscaling/v2"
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
	decodeManifests(t, firstYAMLBlock(t, "../../docs/DEPLOYING.md"), 3)
}

// TestAutoscaler checks that the autoscaler in docs/KUBERNETES.md suits both
// Deployments, and lets the leaving pods exit before it removes more pods.
func TestAutoscaler(t *testing.T) {
	var autoscaler autoscalingv2.HorizontalPodAutoscaler
	require.NoError(t, yaml.UnmarshalStrict(firstYAMLBlock(t, "../../docs/KUBERNETES.md"), &autoscaler))
	kind := autoscalingv2.SchemeGroupVersion.WithKind("HorizontalPodAutoscaler")
	require.Equal(t, kind, autoscaler.GroupVersionKind())
	policies := autoscaler.Spec.Behavior.ScaleDown.Policies
	require.Len(t, policies, 1)
	require.Equal(t, autoscalingv2.PodsScalingPolicy, policies[0].Type)
	require.Contains(t, []int32{1, 2}, policies[0].Value)

	file, err := os.ReadFile("service.yaml")
	require.NoError(t, err)
	for _, d := range []*appsv1.Deployment{
		decodeManifests(t, file, 6),
		decodeManifests(t, firstYAMLBlock(t, "../../docs/DEPLOYING.md"), 3),
	} {
		target := autoscalingv2.CrossVersionObjectReference{APIVersion: d.APIVersion, Kind: d.Kind, Name: d.Name}
		require.Equal(t, target, autoscaler.Spec.ScaleTargetRef)
		require.Greater(t, int64(policies[0].PeriodSeconds), *d.Spec.Template.Spec.TerminationGracePeriodSeconds)
	}
}

// firstYAMLBlock returns the first block of YAML in a Markdown file.
func firstYAMLBlock(t *testing.T, path string) []byte {
	page, err := os.ReadFile(path)
	require.NoError(t, err)
	_, rest, _ := bytes.Cut(page, []byte("```yaml\n"))
	block, _, _ := bytes.Cut(rest, []byte("```"))
	return block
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
