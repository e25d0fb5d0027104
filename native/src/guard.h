// Helpers shared by the C APIs: convert exceptions to status codes and store the last error per thread.
#pragma once

#include <exception>
#include <new>
#include <string>

#include "support.h"

namespace sft {

struct LastError {
    int status = SFT_OK;
    char text[1024] = "";
};
inline thread_local LastError last_error;

inline int set_last_error(int status, const char* text) noexcept {
    last_error.status = status;
    std::snprintf(last_error.text, sizeof last_error.text, "%s", text);
    return status;
}

inline int copy_last_error(char* text, size_t size) {
    if (text != nullptr && size > 0) std::snprintf(text, size, "%s", last_error.text);
    return last_error.status;
}

template <class F>
int guarded(F&& body) noexcept {
    try {
        return body();
    } catch (const Error& error) {
        return set_last_error(error.status, error.text.c_str());
    } catch (const std::bad_alloc&) {
        return set_last_error(SFT_NO_MEMORY, "out of memory");
    } catch (const std::exception& error) {
        return set_last_error(SFT_INTERNAL, error.what());
    } catch (...) {
        return set_last_error(SFT_INTERNAL, "an unknown exception");
    }
}

inline void require(const void* pointer, const char* name) {
    if (pointer == nullptr) fail(SFT_INVALID, "%s is null", name);
}

inline void require_milliseconds(int milliseconds) {
    if (milliseconds < 0) fail(SFT_INVALID, "timeout of %d ms is negative", milliseconds);
}

inline void copy_text(const std::string& from, char* text, size_t size) {
    require(text, "text");
    if (size == 0) fail(SFT_INVALID, "the text buffer has size 0");
    std::snprintf(text, size, "%s", from.c_str());
}

}  // namespace sft
