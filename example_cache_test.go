package peercache_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"github.com/peercache/peercache"
)

// Get calls the loader for keys that are not cached. Callers on any node can
// match the loader errors that are listed in Options.Errors.
func ExampleCache_Get() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()

	errArchived := errors.New("the user is archived")
	users, err := peercache.New(node, "users", peercache.Options[string]{
		Load: func(ctx context.Context, id string) (string, error) {
			switch id {
			case "42":
				return "Ada", nil
			case "43":
				return "", errArchived
			default:
				return "", peercache.ErrNotFound
			}
		},
		Errors: []error{errArchived}, // errors.Is matches even if Load ran on another member
	})
	if err != nil {
		log.Panic(err)
	}
	for _, id := range []string{"42", "43", "44"} {
		name, err := users.Get(ctx, id)
		switch {
		case errors.Is(err, peercache.ErrNotFound):
			fmt.Println(id, "does not exist")
		case errors.Is(err, errArchived):
			fmt.Println(id, "is archived")
		default:
			fmt.Println(id, name, err)
		}
	}
	// Output:
	// 42 Ada <nil>
	// 43 is archived
	// 44 does not exist
}

// GetWithSource reports where a value was found, which is useful for metrics or a
// response header.
func ExampleCache_GetWithSource() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	squares, err := peercache.New(node, "squares", peercache.Options[int]{
		Load: func(ctx context.Context, n string) (int, error) { return len(n) * len(n), nil },
	})
	if err != nil {
		log.Panic(err)
	}
	for range 2 {
		v, from, err := squares.GetWithSource(ctx, "four")
		fmt.Println(v, from, err)
	}
	// Output:
	// 16 load <nil>
	// 16 store <nil>
}

// LookupCache finds an existing cache by name, so code needs only the Node.
func ExampleLookupCache() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	if _, err := peercache.New(node, "names", peercache.Options[string]{}); err != nil {
		log.Panic(err)
	}
	names, err := peercache.LookupCache[string](node, "names")
	fmt.Println(names.Name(), err)
	_, err = peercache.LookupCache[string](node, "ages")
	fmt.Println(errors.Is(err, peercache.ErrNotFound))
	// Output:
	// names <nil>
	// true
}

func ExampleCache_GetMany() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	ages, err := peercache.New(node, "ages", peercache.Options[int]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(ages.SetMany(ctx, map[string]int{"ada": 36, "alan": 41}))
	fmt.Println(ages.GetMany(ctx, []string{"ada", "alan", "nobody"}))
	// Output:
	// <nil>
	// map[ada:36 alan:41] <nil>
}

func ExampleCache_Keys() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	ages, err := peercache.New(node, "ages", peercache.Options[int]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(ages.SetMany(ctx, map[string]int{"ada": 36, "alan": 41, "grace": 85}))
	for key, err := range ages.Keys(ctx, "a") {
		if err != nil {
			log.Panic(err)
		}
		fmt.Println(key)
	}
	// Unordered output:
	// <nil>
	// ada
	// alan
}

// Lookup reports whether a key is cached, without calling the loader.
func ExampleCache_Lookup() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	pages, err := peercache.New(node, "pages", peercache.Options[string]{
		Load: func(ctx context.Context, path string) (string, error) { return "page " + path, nil },
	})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(pages.Lookup(ctx, "/home"))
	fmt.Println(pages.Get(ctx, "/home"))
	fmt.Println(pages.Lookup(ctx, "/home"))
	// Output:
	//  false <nil>
	// page /home <nil>
	// page /home true <nil>
}

// A version can serve as an HTTP ETag. A client that sends it back with an
// update cannot overwrite a change that it has not seen.
func ExampleCache_LookupEntry() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	docs, err := peercache.New(node, "docs", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(docs.Set(ctx, "readme", "draft"))
	entry, found, err := docs.LookupEntry(ctx, "readme")
	etag := entry.Version.String()
	fmt.Println(entry.Value, found, err, len(etag), "digits")

	var seen peercache.Version
	if err := seen.UnmarshalText([]byte(etag)); err != nil {
		log.Panic(err)
	}
	fmt.Println(docs.Set(ctx, "readme", "second draft", peercache.IfVersion(seen)))
	err = docs.Set(ctx, "readme", "another second draft", peercache.IfVersion(seen))
	fmt.Println(errors.Is(err, peercache.ErrConflict))
	// Output:
	// <nil>
	// draft true <nil> 32 digits
	// <nil>
	// true
}

func ExampleCache_Set() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	sessions, err := peercache.New(node, "sessions", peercache.Options[string]{TTL: time.Hour})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(sessions.Set(ctx, "long", "Ada"))
	fmt.Println(sessions.Set(ctx, "short", "Alan", peercache.WithTTL(time.Minute)))
	for _, key := range []string{"long", "short"} {
		entry, _, err := sessions.LookupEntry(ctx, key)
		fmt.Println(entry.Value, "for", time.Until(entry.Expires).Round(time.Minute), err)
	}
	// Output:
	// <nil>
	// <nil>
	// Ada for 1h0m0s <nil>
	// Alan for 1m0s <nil>
}

// IfAbsent stores a value only if the key has none. To run a scheduled job in
// only one process, see docs/RECIPES.md.
func ExampleIfAbsent() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	themes, err := peercache.New(node, "themes", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	for _, theme := range []string{"light", "dark"} {
		err := themes.Set(ctx, "anna", theme, peercache.IfAbsent())
		fmt.Println(theme, "conflicts:", errors.Is(err, peercache.ErrConflict))
	}
	// Output:
	// light conflicts: false
	// dark conflicts: true
}

// ReportVersion allows a series of conditional writes without reading the key
// in between.
func ExampleReportVersion() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	leases, err := peercache.New(node, "leases", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	var mine peercache.Version
	fmt.Println(leases.Set(ctx, "printer", "anna", peercache.ReportVersion(&mine)))
	fmt.Println(leases.Set(ctx, "printer", "anna, still", peercache.IfVersion(mine), peercache.ReportVersion(&mine)))
	fmt.Println(leases.DeleteVersion(ctx, "printer", mine))
	// Output:
	// <nil>
	// <nil>
	// <nil>
}

// If the function returns an error, Update returns that error and leaves the
// value unchanged.
func ExampleCache_Update() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	seats, err := peercache.New(node, "seats", peercache.Options[int]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(seats.Set(ctx, "tonight", 1))
	errSoldOut := errors.New("sold out")
	for range 2 {
		fmt.Println(seats.Update(ctx, "tonight", func(left int, ok bool) (int, error) {
			if left == 0 {
				return 0, errSoldOut
			}
			return left - 1, nil
		}))
	}
	// Output:
	// <nil>
	// 0 <nil>
	// 0 sold out
}

// LookupAndTouch reads a value and extends its lifetime. For login sessions, see
// docs/RECIPES.md.
func ExampleCache_LookupAndTouch() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	drafts, err := peercache.New(node, "drafts", peercache.Options[string]{TTL: time.Minute})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(drafts.Set(ctx, "d1", "Hello"))
	fmt.Println(drafts.LookupAndTouch(ctx, "d1", time.Hour))
	entry, _, err := drafts.LookupEntry(ctx, "d1")
	fmt.Println(time.Until(entry.Expires) > 59*time.Minute, err)
	// Output:
	// <nil>
	// Hello true <nil>
	// true <nil>
}

// LookupMany reads several keys with one request per owner and never calls the
// loader.
func ExampleCache_LookupMany() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	pages, err := peercache.New(node, "pages", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(pages.Set(ctx, "/", "home"))
	fmt.Println(pages.LookupMany(ctx, []string{"/", "/about"}))
	// Output:
	// <nil>
	// map[/:home] <nil>
}

// Touch extends the lifetime of a session without changing its value.
func ExampleCache_Touch() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	sessions, err := peercache.New(node, "sessions", peercache.Options[string]{TTL: time.Minute})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(sessions.Set(ctx, "s-1", "ada"))
	fmt.Println(sessions.Touch(ctx, "s-1", time.Hour))
	entry, _, _ := sessions.LookupEntry(ctx, "s-1")
	fmt.Println(time.Until(entry.Expires).Round(time.Hour))
	// Output:
	// <nil>
	// <nil>
	// 1h0m0s
}

// KeepTTL changes a value without resetting its expiry time.
func ExampleKeepTTL() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	codes, err := peercache.New(node, "codes", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(codes.Set(ctx, "ada", "1234", peercache.WithTTL(time.Hour)))
	entry, _, _ := codes.LookupEntry(ctx, "ada")
	fmt.Println(codes.Set(ctx, "ada", "1234, tried once", peercache.IfVersion(entry.Version), peercache.KeepTTL()))
	entry, _, _ = codes.LookupEntry(ctx, "ada")
	fmt.Println(entry.Value, time.Until(entry.Expires).Round(time.Hour))
	// Output:
	// <nil>
	// <nil>
	// 1234, tried once 1h0m0s
}

func ExampleCache_Delete() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	users, err := peercache.New(node, "users", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(users.Set(ctx, "42", "Ada"))
	// deleting the missing key "43" is not an error
	fmt.Println(users.Delete(ctx, "42", "43"))
	_, err = users.Get(ctx, "42")
	fmt.Println(errors.Is(err, peercache.ErrNotFound))
	// Output:
	// <nil>
	// <nil>
	// true
}

// DeleteTag removes all values that depend on one row, without a list of their
// keys.
func ExampleCache_DeleteTag() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()

	type Order struct{ Customer, Address string }
	customerOf := map[string]string{"1": "ada", "2": "ada", "3": "alan"}
	addressOf := map[string]string{"ada": "London", "alan": "Manchester"}
	orders, err := peercache.New(node, "orders", peercache.Options[Order]{
		Load: func(ctx context.Context, id string) (Order, error) {
			return Order{customerOf[id], addressOf[customerOf[id]]}, nil
		},
		TagsFor: func(id string, o Order) []string { return []string{"customer:" + o.Customer} },
	})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(orders.GetMany(ctx, []string{"1", "2", "3"}))

	addressOf["ada"] = "Paris" // Update the database first.
	if err := orders.DeleteTag(context.WithoutCancel(ctx), "customer:ada"); err != nil {
		log.Panic(err)
	}
	fmt.Println(orders.LookupMany(ctx, []string{"1", "2", "3"}))
	fmt.Println(orders.Get(ctx, "1"))
	// Output:
	// map[1:{ada London} 2:{ada London} 3:{alan Manchester}] <nil>
	// map[3:{alan Manchester}] <nil>
	// {ada Paris} <nil>
}

func ExampleCache_Clear() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	pages, err := peercache.New(node, "pages", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(pages.SetMany(ctx, map[string]string{"/": "home", "/about": "about"}))
	fmt.Println(pages.Clear(ctx))
	fmt.Println(pages.Len(ctx))
	// Output:
	// <nil>
	// <nil>
	// 0 <nil>
}

// All iterates over the entries of the cache across the whole cluster.
func ExampleCache_All() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	ages, err := peercache.New(node, "ages", peercache.Options[int]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(ages.SetMany(ctx, map[string]int{"ada": 36, "alan": 41, "grace": 85}))
	for entry, err := range ages.All(ctx, "") {
		if err != nil {
			log.Panic(err)
		}
		if entry.Value > 40 {
			fmt.Println(entry.Key, entry.Value)
		}
	}
	// Unordered output:
	// <nil>
	// alan 41
	// grace 85
}

// Scan returns the keys one page at a time, for example for a paginated
// listing.
func ExampleCache_Scan() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	ages, err := peercache.New(node, "ages", peercache.Options[int]{})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(ages.SetMany(ctx, map[string]int{"ada": 36, "alan": 41, "grace": 85}))
	var all []string
	for cursor := uint64(0); ; {
		keys, next, err := ages.Scan(ctx, cursor, 2)
		if err != nil {
			log.Panic(err)
		}
		all = append(all, keys...)
		cursor = next
		if cursor == 0 {
			break
		}
	}
	slices.Sort(all)
	fmt.Println(all)
	// Output:
	// <nil>
	// [ada alan grace]
}

// Closing a cache and creating it again replaces its loader at run time.
func ExampleCache_Close() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()

	prices := func(source string) *peercache.Cache[string] {
		c, err := peercache.New(node, "prices", peercache.Options[string]{
			Load: func(ctx context.Context, item string) (string, error) { return item + " from " + source, nil },
		})
		if err != nil {
			log.Panic(err)
		}
		return c
	}
	c := prices("the old shop")
	fmt.Println(c.Get(ctx, "tea"))
	c.Close()
	c = prices("the new shop")
	fmt.Println(c.Get(ctx, "tea")) // still cached from the old loader
	fmt.Println(c.Get(ctx, "milk"))
	// Output:
	// tea from the old shop <nil>
	// tea from the old shop <nil>
	// milk from the new shop <nil>
}

// With LoadMany, GetMany loads all missing keys in a single database query.
func ExampleOptions() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()

	table := map[string]string{"42": "Ada", "43": "Alan"}
	users, err := peercache.New(node, "users", peercache.Options[string]{
		LoadMany: func(ctx context.Context, ids []string) (map[string]string, error) {
			slices.Sort(ids)
			fmt.Println("SELECT name FROM users WHERE id IN", ids)
			names := make(map[string]string)
			for _, id := range ids {
				if name, ok := table[id]; ok {
					names[id] = name // keys left out of the map are reported as not found
				}
			}
			return names, nil
		},
		TTL:         5 * time.Minute,
		NegativeTTL: time.Minute, // remember that user 44 does not exist
		LoadTTL: func(id, name string) time.Duration {
			if name == "Ada" {
				return time.Hour
			}
			return 0 // use Options.TTL
		},
	})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(users.GetMany(ctx, []string{"42", "43", "44"}))
	_, err = users.Get(ctx, "44") // served from the negative cache, without a query
	fmt.Println(errors.Is(err, peercache.ErrNotFound))
	// Output:
	// SELECT name FROM users WHERE id IN [42 43 44]
	// map[42:Ada 43:Alan] <nil>
	// true
}

// With StaleIfError, an expired value is served while its source is down. A
// deleted value is not.
func ExampleOptions_staleIfError() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()

	var down atomic.Bool
	users, err := peercache.New(node, "users", peercache.Options[string]{
		Load: func(ctx context.Context, id string) (string, error) {
			if down.Load() {
				return "", errors.New("the database is down")
			}
			return "Ada", nil
		},
		TTL:          10 * time.Millisecond,
		StaleIfError: time.Hour,
	})
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(users.GetWithSource(ctx, "42"))

	down.Store(true)
	time.Sleep(50 * time.Millisecond) // The value expires.
	fmt.Println(users.GetWithSource(ctx, "42"))

	if err := users.Delete(ctx, "42"); err != nil {
		log.Panic(err)
	}
	_, err = users.Get(ctx, "42")
	fmt.Println(errors.Is(err, peercache.ErrLoad))
	// Output:
	// Ada load <nil>
	// Ada stale <nil>
	// true
}

// GetOrLoad takes the loader as an argument, so the loader can use data of the request.
func ExampleCache_GetOrLoad() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	names, err := peercache.New(node, "names", peercache.Options[string]{})
	if err != nil {
		log.Panic(err)
	}
	for request := range 2 {
		fmt.Println(names.GetOrLoad(ctx, "42", func(context.Context) (string, error) {
			fmt.Println("request", request, "queries the database")
			return "Ada", nil
		}, peercache.WithTTL(time.Hour)))
	}
	// Output:
	// request 0 queries the database
	// Ada <nil>
	// Ada <nil>
}

// Increment counts the views of a page for an hour. To limit a rate, use package
// ratelimit.
func ExampleIncrement() {
	ctx := context.Background()
	node, err := peercache.Start(ctx, peercache.Config{})
	if err != nil {
		log.Panic(err)
	}
	defer node.Close()
	views, err := peercache.New(node, "views", peercache.Options[int64]{})
	if err != nil {
		log.Panic(err)
	}
	for range 3 {
		e, err := peercache.Increment(ctx, views, "/home", 1, peercache.WithTTL(time.Hour))
		fmt.Println(e.Value, err)
	}
	// Output:
	// 1 <nil>
	// 2 <nil>
	// 3 <nil>
}
