package bytestore

// putIfNewer stores value under k unless the existing entry, even if expired,
// has the same or a newer version. It returns the version of the existing entry
// and reports whether value was stored.
func (s *Store) putIfNewer(k Key, m Meta, value []byte) (found Version, stored bool, err error) {
	v, err := s.Apply(&k, &m, value, func(old Existing) Action {
		found = old.Version
		if old.Exists && old.Version.Compare(m.Version) >= 0 {
			return Keep
		}
		return Put
	})
	return found, v == Put && err == nil, err
}
