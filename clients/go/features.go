package tollgate

import "net/http"

// withFeatures adds the interfaces by which handlers choose how to respond, but only those of the wrapped writer.
// Go fixes a type's methods at compile time, so each combination needs a type.
func (w *statusWriter) withFeatures() http.ResponseWriter {
	// A ResponseController would otherwise flush or hijack through Unwrap, and the status would be wrong.
	canFlush := reaches[http.Flusher](w.ResponseWriter) || reaches[interface{ FlushError() error }](w.ResponseWriter)
	canHijack := reaches[http.Hijacker](w.ResponseWriter)
	notifier, canNotify := w.ResponseWriter.(http.CloseNotifier)
	pusher, canPush := w.ResponseWriter.(http.Pusher)
	switch {
	case canFlush && canHijack && canNotify && canPush:
		return struct {
			*statusWriter
			flusher
			hijacker
			http.CloseNotifier
			http.Pusher
		}{w, flusher{w}, hijacker{w}, notifier, pusher}
	case canFlush && canHijack && canNotify:
		return struct {
			*statusWriter
			flusher
			hijacker
			http.CloseNotifier
		}{w, flusher{w}, hijacker{w}, notifier}
	case canFlush && canHijack && canPush:
		return struct {
			*statusWriter
			flusher
			hijacker
			http.Pusher
		}{w, flusher{w}, hijacker{w}, pusher}
	case canFlush && canNotify && canPush:
		return struct {
			*statusWriter
			flusher
			http.CloseNotifier
			http.Pusher
		}{w, flusher{w}, notifier, pusher}
	case canHijack && canNotify && canPush:
		return struct {
			*statusWriter
			hijacker
			http.CloseNotifier
			http.Pusher
		}{w, hijacker{w}, notifier, pusher}
	case canFlush && canHijack:
		return struct {
			*statusWriter
			flusher
			hijacker
		}{w, flusher{w}, hijacker{w}}
	case canFlush && canNotify:
		return struct {
			*statusWriter
			flusher
			http.CloseNotifier
		}{w, flusher{w}, notifier}
	case canFlush && canPush:
		return struct {
			*statusWriter
			flusher
			http.Pusher
		}{w, flusher{w}, pusher}
	case canHijack && canNotify:
		return struct {
			*statusWriter
			hijacker
			http.CloseNotifier
		}{w, hijacker{w}, notifier}
	case canHijack && canPush:
		return struct {
			*statusWriter
			hijacker
			http.Pusher
		}{w, hijacker{w}, pusher}
	case canNotify && canPush:
		return struct {
			*statusWriter
			http.CloseNotifier
			http.Pusher
		}{w, notifier, pusher}
	case canFlush:
		return struct {
			*statusWriter
			flusher
		}{w, flusher{w}}
	case canHijack:
		return struct {
			*statusWriter
			hijacker
		}{w, hijacker{w}}
	case canNotify:
		return struct {
			*statusWriter
			http.CloseNotifier
		}{w, notifier}
	case canPush:
		return struct {
			*statusWriter
			http.Pusher
		}{w, pusher}
	}
	return w
}

// reaches reports whether w, or a writer that it unwraps to, implements T.
func reaches[T any](w http.ResponseWriter) bool {
	if _, ok := w.(T); ok {
		return true
	}
	wrapper, ok := w.(interface{ Unwrap() http.ResponseWriter })
	return ok && reaches[T](wrapper.Unwrap())
}
