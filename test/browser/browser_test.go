// Package browser tests the status page in a real browser, against a cluster of
// separate processes under load, one of which is killed. It is a separate
// module so that users of peercache do not depend on the browser driver.
//
// To regenerate the screenshots in docs, run:
//
//	go test -shots ../../docs
package browser

import (
	"context"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/chromedp"

	"github.com/peercache/peercache/internal/testing/external"
)

var shots = flag.String("shots", "", "directory in which to save screenshots; if empty, none are saved")

// browse starts a headless browser that is closed when the test ends. It skips
// the test if no browser is installed.
func browse(t *testing.T) context.Context {
	t.Helper()
	path := ""
	for _, name := range []string{"chromium", "chromium-browser", "google-chrome"} {
		if found, err := exec.LookPath(name); err == nil {
			path = found
			break
		}
	}
	if path == "" {
		external.Missing(t, "no browser is installed: apt-get install --no-install-recommends chromium")
	}
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	t.Cleanup(cancel)
	ctx, cancel = chromedp.NewExecAllocator(
		ctx,
		append(chromedp.DefaultExecAllocatorOptions[:], chromedp.ExecPath(path), chromedp.NoSandbox)...)
	t.Cleanup(cancel)
	ctx, cancel = chromedp.NewContext(ctx)
	t.Cleanup(cancel)
	return ctx
}

func do(t *testing.T, ctx context.Context, actions ...chromedp.Action[chromedp.Void]) {
	t.Helper()
	if err := chromedp.Do(ctx, actions...); err != nil {
		t.Fatal(err)
	}
}

// get runs a browser action and returns its result.
func get[T any](t *testing.T, ctx context.Context, action chromedp.Action[T]) T {
	t.Helper()
	v, err := chromedp.Run(ctx, action)
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// call sends a DevTools protocol command to the browser.
func call[P, R any](t *testing.T, ctx context.Context, c cdp.Command[P, R], params P) {
	t.Helper()
	if _, err := chromedp.Call(ctx, c, params); err != nil {
		t.Fatal(err)
	}
}

// screenshot captures the top of the page with the given viewport size and
// colour scheme.
func screenshot(t *testing.T, ctx context.Context, name string, width, height int64, scheme string) {
	t.Helper()
	call(
		t,
		ctx,
		emulation.SetEmulatedMedia,
		emulation.SetEmulatedMediaParams{
			Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}},
		},
	)
	do(
		t,
		ctx,
		chromedp.EmulateViewport(width, height),
		chromedp.Evaluate[chromedp.Void]("scrollTo(0, 0)"),
		chromedp.Sleep(300*time.Millisecond),
	)
	await(t, ctx, "a healthy cluster", `!!document.querySelector('#health .ok')`)
	write(t, name, get(t, ctx, chromedp.CaptureScreenshot()))
}

func write(t *testing.T, name string, png []byte) {
	t.Helper()
	if *shots != "" {
		if err := os.WriteFile(filepath.Join(*shots, name), png, 0o644); err != nil {
			t.Fatal(err)
		}
	}
}

// await polls a JavaScript expression in the page until it is true, and fails
// the test after one minute. An undefined result counts as false, so that the
// expression can use "?." on an element that has not appeared yet.
func await(t *testing.T, ctx context.Context, what, expression string) {
	t.Helper()
	isTrue := chromedp.Evaluate[bool]("(" + expression + ") === true")
	until := time.Now().Add(time.Minute)
	for ; !get(t, ctx, isTrue); time.Sleep(100 * time.Millisecond) {
		if time.Now().After(until) {
			png := get(t, ctx, chromedp.FullScreenshot(100))
			name := filepath.Join(t.ArtifactDir(), "failed.png")
			os.WriteFile(name, png, 0o644)
			t.Fatalf(
				"timed out waiting for %s; screenshot saved to %s\n%s",
				what,
				name,
				get(t, ctx, chromedp.Text(chromedp.CSS("main"))),
			)
		}
	}
}

// captureErrors is a script that records JavaScript errors and
// Content-Security-Policy violations. It runs before the page's own script.
const captureErrors = `
window.pageErrors = [];
addEventListener('error', e => pageErrors.push(e.message));
addEventListener('unhandledrejection', e => pageErrors.push(String(e.reason)));
addEventListener('securitypolicyviolation',
e => pageErrors.push('CSP violation: ' + e.violatedDirective + ' ' + e.blockedURI));`

// kindsSince is a JavaScript expression that lists the kinds of the events
// after the time in window.killed, oldest first.
const kindsSince = `[...document.querySelectorAll('#events li')]` +
	`.filter(e => e.querySelector('time').dateTime > killed)` +
	`.map(e => e.classList[0]).reverse()`

// scrollsSideways is a script that gives the first member the long name of a pod,
// and lists the elements that are then too narrow for their contents.
const scrollsSideways = `
document.querySelector('#members .chip').after('checkout-service-canary-7d9f8b6c54-x2k9q-');
[...document.querySelectorAll('html, .scroll')].filter(e => e.scrollWidth > e.clientWidth).map(e => e.id || 'page')`

// fromKill returns the distinct event kinds in order of first appearance,
// starting at the "lost" event. Earlier events are skipped because an unrelated
// repair may have finished just before the kill.
func fromKill(kinds []string) string {
	lost := slices.Index(kinds, "lost")
	if lost < 0 {
		return ""
	}
	var order []string
	for _, kind := range kinds[lost:] {
		if !slices.Contains(order, kind) {
			order = append(order, kind)
		}
	}
	return strings.Join(order, " ")
}

func TestPageInABrowser(t *testing.T) {
	ctx := browse(t)
	peers := startPeers(t, 6)
	for _, p := range peers {
		p.start(t)
	}
	peers[0].await(t)
	call(
		t,
		ctx,
		page.AddScriptToEvaluateOnNewDocument,
		page.AddScriptToEvaluateOnNewDocumentParams{Source: captureErrors},
	)
	do(t, ctx, chromedp.Navigate(peers[0].page))
	await(
		t,
		ctx,
		"six healthy members",
		`document.querySelectorAll('#members tbody tr').length == 6 && !!document.querySelector('#health .ok')`,
	)
	await(t, ctx, "the shards of six members", `document.querySelectorAll('.ring g path').length == 6`)
	await(
		t,
		ctx,
		"two caches with reads",
		`[...document.querySelectorAll('#caches tbody tr')]`+
			`.filter(r => parseFloat(r.querySelector('[data-l="Gets/s"]').textContent) > 0).length == 2`,
	)
	await(t, ctx, "invalidations", `parseFloat(document.querySelector('[data-l="Invalidations/s"]').textContent) > 0`)
	await(t, ctx, "a local share above the owners' third",
		`parseFloat(document.querySelector('[data-l="Local share"]').textContent) > 40`)
	await(t, ctx, "hot keys", `document.querySelector('#hot .key')?.textContent.startsWith('user:')`)
	await(t, ctx, "sparkline data", `document.querySelector('#sums polyline')?.points.length > 3`)

	do(t, ctx, chromedp.MouseEvent(input.DispatchMouseEventTypeMouseMoved, 0, 0))
	do(t, ctx, chromedp.ScrollIntoView(chromedp.CSS("svg.ring")))
	at := get(
		t,
		ctx,
		chromedp.Evaluate[[]float64](
			`(b => [b.left + b.width/2, b.top + b.height/2])`+
				`(document.querySelector('svg.ring').getBoundingClientRect())`,
		),
	)
	do(t, ctx, chromedp.MouseEvent(input.DispatchMouseEventTypeMouseMoved, at[0], at[1]))
	await(
		t,
		ctx,
		"the owners of the hovered shard",
		`/^Shard \d+: cart-\d \(primary\), cart-\d$/.test(document.getElementById('shard').textContent)`,
	)

	if *shots != "" {
		time.Sleep(time.Minute) // let the sparklines fill up for the screenshots
	}
	screenshot(t, ctx, "status.png", 1360, 1580, "light")
	screenshot(t, ctx, "status-top.png", 1360, 975, "light")
	screenshot(t, ctx, "status-dark.png", 1360, 1580, "dark")
	screenshot(t, ctx, "status-phone.png", 360, 1200, "light")
	if wide := get(t, ctx, chromedp.Evaluate[int](`document.documentElement.scrollWidth`)); wide > 360 {
		t.Errorf("page is %d px wide in a 360 px viewport", wide)
	}
	for _, width := range []int64{1100, 1280} {
		do(t, ctx, chromedp.EmulateViewport(width, 900))
		if wide := get(t, ctx, chromedp.Evaluate[[]string](scrollsSideways)); len(wide) > 0 {
			t.Errorf("%v scroll sideways in a %d px viewport", wide, width)
		}
	}
	do(t, ctx, chromedp.EmulateViewport(1360, 900))

	// Kill one process. The resulting events must appear in order, without a
	// page reload.
	do(t, ctx, chromedp.Evaluate[chromedp.Void](`window.killed = new Date().toISOString(); undefined`))
	peers[3].kill()
	const all = "lost promoted synced"
	for seen, until := "", time.Now().Add(time.Minute); seen != all; time.Sleep(50 * time.Millisecond) {
		seen = fromKill(get(t, ctx, chromedp.Evaluate[[]string](kindsSince)))
		if !strings.HasPrefix(all, seen) || time.Now().After(until) {
			t.Fatalf("events after the kill = %q, want %q", seen, all)
		}
	}
	write(t, "status-kill.png", get(t, ctx, chromedp.Screenshot(chromedp.CSS("#events"))))
	await(
		t,
		ctx,
		"five healthy members",
		`document.querySelectorAll('#members tbody tr').length == 5 && !!document.querySelector('#health .ok')`,
	)

	do(
		t,
		ctx,
		chromedp.SendKeys(chromedp.CSS("[name=cache]"), "users"),
		chromedp.SendKeys(chromedp.CSS("[name=key]"), "user:1"),
	)
	do(t, ctx, chromedp.Click(chromedp.CSS("form button")))
	await(t, ctx, "both owners of the key", `document.querySelectorAll('#found tbody tr').length == 2`)
	await(t, ctx, "a live page", `document.getElementById('state')?.textContent == 'live'`)
	if pageErrors := get(t, ctx, chromedp.Evaluate[[]string]("pageErrors")); len(pageErrors) > 0 {
		t.Error(pageErrors)
	}

	// With JavaScript disabled, a freshly loaded page must still show hot keys
	// and events.
	call(t, ctx, emulation.SetScriptExecutionDisabled, emulation.SetScriptExecutionDisabledParams{Value: true})
	do(t, ctx, chromedp.Navigate(peers[1].page))
	if text := get(
		t,
		ctx,
		chromedp.Text(chromedp.CSS("main")),
	); !strings.Contains(text, "user:") ||
		!strings.Contains(text, "killed") {
		t.Error(text)
	}
}
