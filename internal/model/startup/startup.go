// Package startup defines the settings of a node or a cache that only the packages
// of this module may set. They are fields of peercache.Config and peercache.Options
// that applications can neither see nor change:
//
//	startup.SettingsOf(&cfg).Groupcache = true
//	node, err := peercache.Start(ctx, cfg)
package startup

// Settings holds the internal inputs of peercache.Start. An application's node uses
// the zero value.
type Settings struct {
	// Seed is a random seed that, if not 0, makes the node's placement repeatable
	// in tests. Get it from local.NodeSeed.
	Seed uint64

	// CgroupLimit, if not 0, replaces the memory limit of the process's cgroup, in
	// bytes, and GOMEMLIMIT is then ignored. A test sets it so as not to depend on its host.
	CgroupLimit int64

	// Groupcache makes loads behave as in golang/groupcache; see load.Options.
	Groupcache bool

	// OnSnapshotProgress, if not nil, is called while Start loads the snapshot in
	// Config.SnapshotDir. done and total are in bytes.
	OnSnapshotProgress func(done, total int64)

	// OnView, if not nil, is called with the number of members after the node has
	// installed a view. A test blocks in OnView to delay the next view.
	OnView func(members int)
}

// A Holder gives Settings to the struct that embeds it. Embed it through an
// unexported alias, so that the struct gains no exported field or method.
type Holder struct{ settings Settings }

func (h *Holder) startupSettings() *Settings { return &h.settings }

// SettingsOf returns the Settings within cfg, which is a *peercache.Config. The
// caller may modify them until it passes the Config to Start.
func SettingsOf(cfg interface{ startupSettings() *Settings }) *Settings {
	return cfg.startupSettings()
}

// CacheSettings holds the internal inputs of peercache.New. An application's cache uses
// the zero value.
type CacheSettings struct {
	// AsyncIncrements makes the cache's increments asynchronous; see
	// protocol.Write.Async.
	AsyncIncrements bool
}

// A CacheHolder is like a [Holder] for CacheSettings.
type CacheHolder struct{ settings CacheSettings }

func (h *CacheHolder) cacheSettings() *CacheSettings { return &h.settings }

// CacheSettingsOf is like SettingsOf for a *peercache.Options. The caller may modify the
// result until it passes the Options to New.
func CacheSettingsOf(opts interface{ cacheSettings() *CacheSettings }) *CacheSettings {
	return opts.cacheSettings()
}
