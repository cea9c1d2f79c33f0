//go:build unix

package kubernetes

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache/internal/testing/external"
	"github.com/peercache/peercache/internal/testing/long"
	"github.com/peercache/peercache/internal/testing/loopback"
)

const (
	coreAPI = "/api/v1/namespaces/shop/"
	rbacAPI = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/"
)

// TestControlPlane applies examples/kubernetes/service.yaml to a real API server
// and EndpointSlice controller. The test plays the part of the kubelet. Each
// step builds on the state that the previous step left.
func TestControlPlane(t *testing.T) {
	long.Process(t)
	cp := startControlPlane(t)
	manifest := readManifest(t)
	for kind, path := range map[string]string{
		"ServiceAccount":      coreAPI + "serviceaccounts",
		"Service":             coreAPI + "services",
		"Role":                rbacAPI + "roles",
		"Deployment":          "/apis/apps/v1/namespaces/shop/deployments",
		"PodDisruptionBudget": "/apis/policy/v1/namespaces/shop/poddisruptionbudgets",
	} {
		cp.do("POST", path+"?fieldValidation=Strict", manifest[kind])
	}
	var deployment struct {
		Spec struct{ Template struct{ Spec podSpec } }
	}
	require.NoError(t, json.Unmarshal(cp.do("GET", "/apis/apps/v1/namespaces/shop/deployments/users", ""), &deployment))
	spec := deployment.Spec.Template.Spec
	cp.mountToken(spec.ServiceAccountName, "first-token")
	w := cp.watch(Config{})

	t.Log("without the RoleBinding")
	awaitError(t, w, `status 403: .*"system:serviceaccount:shop:users" cannot list.*verbs: \[list, watch\]`)

	t.Log("with the RoleBinding")
	cp.do("POST", rbacAPI+"rolebindings?fieldValidation=Strict", manifest["RoleBinding"])
	awaitAddrs(t, w)
	awaitError(t, cp.watch(Config{Service: "misspelled"}), "check that the Service exists")

	t.Log("pods that are not ready, with different numbers for the named port")
	cp.addPod("a", "8080", "10.1.0.1", "fd00:1::1")
	cp.addPod("b", "8081", "10.1.0.2", "fd00:1::2")
	awaitAddrs(t, w, "10.1.0.1:8080", "10.1.0.2:8081")

	t.Log("dual-stack Service")
	cp.do("PATCH", coreAPI+"services/users", `{"spec": {"ipFamilyPolicy": "RequireDualStack"}}`)
	w6 := cp.watch(Config{IPFamily: IPv6, Port: "http"})
	awaitAddrs(t, w6, "[fd00:1::1]:8080", "[fd00:1::2]:8081")
	awaitAddrs(t, w, "10.1.0.1:8080", "10.1.0.2:8081")
	w6.Close()
	cp.do("PATCH", coreAPI+"services/users", `{"spec": {"ipFamilyPolicy": "SingleStack"}}`)

	t.Log("terminating pod")
	cp.do("DELETE", coreAPI+"pods/b", "")
	cp.await("/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices", `"terminating":true`)
	cp.addPod("c", "8080", "10.1.0.3")
	awaitAddrs(t, w, "10.1.0.1:8080", "10.1.0.2:8081", "10.1.0.3:8080")
	cp.do("DELETE", coreAPI+"pods?gracePeriodSeconds=0", "")
	awaitAddrs(t, w)

	t.Log("example program")
	testExampleProgram(t, cp, spec)
	cp.do("DELETE", coreAPI+"pods?gracePeriodSeconds=0", "")
	awaitAddrs(t, w)

	t.Log("restart of the API server, with a revoked token")
	cp.stopController() // Its backoff after the restart would slow the test down.
	cp.do("DELETE", coreAPI+"secrets/first-token", "")
	cp.stopAPIServer()
	awaitError(t, w, "connection refused")
	cp.startAPIServer()
	awaitError(t, w, "status 401")

	t.Log("token rotation")
	cp.mountToken(spec.ServiceAccountName, "second-token")
	awaitAddrs(t, w)
	cp.do("POST", "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices", `{
		"metadata": {"name": "manual", "labels": {"kubernetes.io/service-name": "users"}},
		"addressType": "IPv4", "endpoints": [{"addresses": ["10.1.0.4"]}], "ports": [{"port": 8080}]}`)
	awaitAddrs(t, w, "10.1.0.4:8080")

	t.Log("watch from a resource version that expired in the restart")
	s, err := w.newSession(t.Context())
	require.NoError(t, err)
	defer s.close()
	events, err := s.watch("1")
	require.NoError(t, err)
	require.Empty(t, slices.Collect(events))
	require.NoError(t, s.ctx.Err(), "the watch ended by its timeout")
}

type podSpec struct {
	ServiceAccountName string
	Containers         []struct{ Args []string }
}

// testExampleProgram runs two processes of examples/httpservice with the
// arguments from the manifest, and checks that they share a cache. It does so
// for each IP family in which this host has an address that is valid for a pod.
func testExampleProgram(t *testing.T, cp *controlPlane, spec podSpec) {
	program := filepath.Join(t.TempDir(), "httpservice")
	out, err := exec.Command("go", "build", "-o", program, "../../examples/httpservice").CombinedOutput()
	require.NoError(t, err, "%s", out)
	t.Setenv("PEERCACHE_SECRET", "from the manifest's secretKeyRef")
	for family, ip := range hostIPs(t) {
		t.Log("example program on", ip)
		// The manifest's Service would have the family of the cluster's pods.
		cp.do("DELETE", coreAPI+"pods?gracePeriodSeconds=0", "")
		cp.do("DELETE", coreAPI+"services/users", "")
		cp.do("POST", coreAPI+"services",
			strings.Replace(readManifest(t)["Service"], "\nspec:", "\nspec:\n  ipFamilies: ["+string(family)+"]", 1))

		data := t.TempDir()
		var urls []string
		var stops []func()
		for i := range 2 {
			_, port, _ := net.SplitHostPort(loopback.Addr(t))
			args := []string{"-kubernetes-credentials=" + cp.account, "-data=" + data}
			zone := []string{"a", ""}[i] // The second pod has no zone label.
			expand := strings.NewReplacer("$(POD_IP)", ip, "$(ZONE)", zone, "8080", port)
			for _, arg := range spec.Containers[0].Args {
				args = append(args, expand.Replace(arg))
			}
			stops = append(stops, startProcess(t, program, args...))
			cp.addPod(fmt.Sprint("users-", i), port, ip)
			urls = append(urls, "http://"+net.JoinHostPort(ip, port))
		}
		client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: 10 * time.Second}
		call := func(c *assert.CollectT, method, url, body string) (respBody string) {
			req, err := http.NewRequest(method, url, strings.NewReader(body))
			require.NoError(c, err)
			resp, data, err := send(client, req)
			require.NoError(c, err)
			require.Less(c, resp.StatusCode, 300, "%s %s: %s", method, url, data)
			return string(data)
		}
		// A process that runs alone keeps serving the first name from its cache.
		user := 0
		eventually(t, func(c *assert.CollectT) {
			user++
			path := fmt.Sprint("/users/", user)
			for _, url := range urls {
				call(c, "GET", url+"/ready", "")
			}
			for _, body := range []string{`{"name": "Ada"}`, `{"name": "Grace"}`} {
				call(c, "PUT", urls[0]+path, body)
				require.JSONEq(c, body, call(c, "GET", urls[1]+path, ""))
			}
		})
		for _, stop := range stops {
			stop()
		}
	}
}

// hostIPs returns one address of this host for each IP family that has any.
// Kubernetes rejects loopback and link-local addresses in EndpointSlices.
func hostIPs(t *testing.T) map[IPFamily]string {
	addrs, err := net.InterfaceAddrs()
	require.NoError(t, err)
	ips := make(map[IPFamily]string)
	for _, addr := range slices.Backward(addrs) { // prefer the first interface
		switch n, ok := addr.(*net.IPNet); {
		case !ok || !n.IP.IsGlobalUnicast():
		case n.IP.To4() != nil:
			ips[IPv4] = n.IP.String()
		default:
			ips[IPv6] = n.IP.String()
		}
	}
	return ips
}

// readManifest returns the YAML documents of the example manifest by kind.
func readManifest(t *testing.T) map[string]string {
	text, err := os.ReadFile("../../examples/kubernetes/service.yaml")
	require.NoError(t, err)
	byKind := make(map[string]string)
	for doc := range strings.SplitSeq(string(text), "\n---\n") {
		byKind[regexp.MustCompile(`(?m)^kind: (\w+)`).FindStringSubmatch(doc)[1]] = doc
	}
	return byKind
}

func eventually(t *testing.T, check func(c *assert.CollectT)) {
	t.Helper()
	require.EventuallyWithT(t, check, 3*time.Minute, 100*time.Millisecond)
}

func awaitAddrs(t *testing.T, w *Watcher, want ...string) {
	t.Helper()
	eventually(t, func(c *assert.CollectT) {
		got, err := w.Discover(t.Context())
		require.NoError(c, err)
		require.Equal(c, want, got)
	})
}

func awaitError(t *testing.T, w *Watcher, pattern string) {
	t.Helper()
	eventually(t, func(c *assert.CollectT) {
		_, err := w.Discover(t.Context())
		require.Error(c, err)
		require.Regexp(c, pattern, err.Error())
	})
}

// startProcess starts a program and returns a function that kills it, which is
// also called when the test ends. A failed test logs the end of the output.
func startProcess(t *testing.T, program string, args ...string) (stop func()) {
	var output strings.Builder
	cmd := exec.Command(program, args...)
	cmd.Stdout = &output
	cmd.Stderr = &output
	require.NoError(t, cmd.Start())
	stop = sync.OnceFunc(func() {
		cmd.Process.Kill()
		cmd.Wait()
	})
	t.Cleanup(func() {
		stop()
		if t.Failed() {
			t.Logf("output of %s:\n%s", program, output.String()[max(0, output.Len()-3000):])
		}
	})
	return stop
}

// A controlPlane is a temporary Kubernetes cluster with the namespace "shop"
// and a node that runs nothing.
type controlPlane struct {
	t       *testing.T
	dir     string // keys and certificates
	account string // service account directory of the pods
	etcd    string // URL of etcd
	addr    string // host:port of the API server
	token   string // administrator's token
	client  *http.Client

	stopAPIServer, stopController func()
}

// startControlPlane starts the servers and sets the environment of a pod. It
// skips the test if a server is not installed.
func startControlPlane(t *testing.T) *controlPlane {
	external.Require(t, "etcd", "kube-apiserver", "kube-controller-manager")
	cp := &controlPlane{
		t: t, dir: t.TempDir(), account: t.TempDir(), token: rand.Text(),
		etcd: "http://" + loopback.Addr(t),
	}
	peerURL := "http://" + loopback.Addr(t)
	startProcess(t, "etcd", "--data-dir="+filepath.Join(cp.dir, "etcd"),
		"--listen-client-urls="+cp.etcd, "--advertise-client-urls="+cp.etcd, "--listen-peer-urls="+peerURL,
		"--initial-advertise-peer-urls="+peerURL, "--initial-cluster=default="+peerURL)

	key, err := rsa.GenerateKey(rand.Reader, 2048)
	require.NoError(t, err)
	writeFile(t, cp.dir, "accounts.key",
		string(pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)})))
	writeFile(t, cp.dir, "tokens.csv", cp.token+",admin,admin,system:masters\n")
	cp.addr = loopback.Addr(t)
	cp.client = &http.Client{Timeout: time.Minute, Transport: &http.Transport{
		// The server creates its certificate when it starts. Watchers verify it.
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true,
	}}
	cp.startAPIServer()
	cp.do("POST", "/api/v1/namespaces", `{"metadata": {"name": "shop"}}`)
	cp.do("POST", "/api/v1/nodes", `{"metadata": {"name": "node"}}`)

	writeFile(t, cp.dir, "kubeconfig", fmt.Sprintf(`{"current-context": "test",
		"contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
		"clusters": [{"name": "test", "cluster": {"server": "https://%s", "certificate-authority": "apiserver.crt"}}],
		"users": [{"name": "admin", "user": {"token": %q}}]}`, cp.addr, cp.token))
	cp.stopController = startProcess(t, "kube-controller-manager", "--kubeconfig="+filepath.Join(cp.dir, "kubeconfig"),
		"--controllers=endpointslice,garbagecollector", "--leader-elect=false", "--secure-port=0")

	ca, err := os.ReadFile(filepath.Join(cp.dir, "apiserver.crt"))
	require.NoError(t, err)
	writeFile(t, cp.account, "ca.crt", string(ca))
	writeFile(t, cp.account, "namespace", "shop")
	host, port, _ := net.SplitHostPort(cp.addr)
	t.Setenv("KUBERNETES_SERVICE_HOST", host)
	t.Setenv("KUBERNETES_SERVICE_PORT", port)
	return cp
}

// startAPIServer starts the API server and waits until it is ready.
func (cp *controlPlane) startAPIServer() {
	host, port, _ := net.SplitHostPort(cp.addr)
	key := filepath.Join(cp.dir, "accounts.key")
	cp.stopAPIServer = startProcess(cp.t, "kube-apiserver", "--etcd-servers="+cp.etcd, "--cert-dir="+cp.dir,
		"--bind-address="+host, "--secure-port="+port,
		"--advertise-address=192.0.2.1", "--endpoint-reconciler-type=none",
		"--service-cluster-ip-range=10.96.0.0/24,fd00:96::/112",
		"--authorization-mode=RBAC", "--token-auth-file="+filepath.Join(cp.dir, "tokens.csv"),
		"--service-account-issuer=https://kubernetes.default.svc",
		"--service-account-key-file="+key, "--service-account-signing-key-file="+key)
	cp.await("/readyz", "ok")
}

// send sends req and reads the response body.
func send(client *http.Client, req *http.Request) (*http.Response, []byte, error) {
	resp, err := client.Do(req)
	if err != nil {
		return nil, nil, err
	}
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	return resp, data, err
}

// request sends a request as the administrator, and fails t unless it succeeds.
// The body is YAML or JSON, or a JSON merge patch for the method PATCH.
func (cp *controlPlane) request(t require.TestingT, method, path, body string) []byte {
	req, err := http.NewRequest(method, "https://"+cp.addr+path, strings.NewReader(body))
	require.NoError(t, err)
	req.Header.Set("Authorization", "Bearer "+cp.token)
	switch {
	case method == "PATCH":
		req.Header.Set("Content-Type", "application/merge-patch+json")
	case !strings.HasPrefix(body, "{"):
		req.Header.Set("Content-Type", "application/yaml")
	}
	resp, data, err := send(cp.client, req)
	require.NoError(t, err)
	require.Less(t, resp.StatusCode, 300, "%s %s: %s", method, path, data)
	return data
}

func (cp *controlPlane) do(method, path, body string) []byte {
	return cp.request(cp.t, method, path, body)
}

// await waits until a GET of path succeeds and its response contains text.
func (cp *controlPlane) await(path, text string) {
	eventually(cp.t, func(c *assert.CollectT) { require.Contains(c, string(cp.request(c, "GET", path, "")), text) })
}

// mountToken gives the pods a new token for the service account. Deleting the
// Secret of the given name revokes the token.
func (cp *controlPlane) mountToken(account, secret string) {
	cp.do("POST", coreAPI+"secrets", fmt.Sprintf(`{"metadata": {"name": %q}}`, secret))
	var response struct{ Status struct{ Token string } }
	require.NoError(cp.t, json.Unmarshal(cp.do("POST", coreAPI+"serviceaccounts/"+account+"/token", fmt.Sprintf(
		`{"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Secret", "name": %q}}}`, secret)), &response))
	writeFile(cp.t, cp.account, "token", response.Status.Token)
}

// addPod creates a running pod of the Service "users" that is not ready.
func (cp *controlPlane) addPod(name, port string, ips ...string) {
	cp.do("POST", coreAPI+"pods", fmt.Sprintf(`{"metadata": {"name": %q, "labels": {"app": "users"}},
		"spec": {"nodeName": "node", "serviceAccountName": "users", "containers": [
			{"name": "users", "image": "users", "ports": [{"name": "http", "containerPort": %s}]}]}}`, name, port))
	cp.do("PATCH", coreAPI+"pods/"+name+"/status", fmt.Sprintf(
		`{"status": {"phase": "Running", "podIP": %q, "podIPs": [{"ip": "%s"}]}}`,
		ips[0], strings.Join(ips, `"}, {"ip": "`)))
}

// watch starts a Watcher, by default for the Service "users", and closes it
// when the test ends.
func (cp *controlPlane) watch(cfg Config) *Watcher {
	if cfg.Service == "" {
		cfg.Service = "users"
	}
	cfg.ServiceAccountDir = cp.account
	w, err := Watch(cfg)
	require.NoError(cp.t, err)
	cp.t.Cleanup(func() { w.Close() })
	return w
}
